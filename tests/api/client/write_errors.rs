//! A failed call reports an unknown outcome exactly if it is a write, and one of its attempts may have been applied.

use std::time::Duration;

use futures::future::{LocalBoxFuture, join_all};
use futures::{FutureExt, TryFutureExt};
use image_cloud_client::{ClientError, ClientSettings, Cluster, UserRequestSigner};
use image_cloud_protocol::id::{ClusterId, ImageId, RequestId};
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::rights::ImageRightsAction;

use super::{SEED, http_response, start_canned_node, unreachable_address};

fn call<'a, T: 'a>(
    future: impl Future<Output = Result<T, ClientError>> + 'a,
) -> LocalBoxFuture<'a, Result<(), ClientError>> {
    future.map_ok(drop).boxed_local()
}

#[tokio::test(flavor = "multi_thread")]
async fn only_possibly_applied_writes_report_an_unknown_outcome() {
    let problem = ProblemDetails::new(ProblemCode::Dropped, "dropped");
    let response = http_response("503 Service Unavailable", &serde_json::to_string(&problem).unwrap());
    let (dropping, _) = start_canned_node(Some(response)).await;
    let (silent, _) = start_canned_node(None).await;
    let signer = UserRequestSigner::generate(ClusterId([1; 32])).unwrap();
    let id = RequestId([7; 16]);

    for (node, may_be_applied) in [(dropping, true), (silent, true), (unreachable_address(), false)] {
        let mut settings = ClientSettings::new(vec![node], SEED);
        if may_be_applied {
            settings.request_deadline = Duration::from_millis(500);
        }
        let cluster = Cluster::new(settings).unwrap();
        let writes = join_all([
            call(cluster.rotate_keys(&signer, id, signer.keys())),
            call(cluster.invite(id, 1000, None)),
            call(cluster.remove_user(id, signer.user)),
            call(cluster.reset_user_keys(id, signer.user)),
            call(cluster.revoke_share_link(&signer, 1)),
            call(cluster.apply_owner_action(&signer, id, ImageId([1; 32]), ImageRightsAction::View)),
            call(cluster.finish_upgrade()),
        ]);
        let reads =
            join_all([call(cluster.identity()), call(cluster.list_inbox(&signer)), call(cluster.bulk(Vec::new()))]);
        let (writes, reads) = tokio::join!(writes, reads);
        for (results, is_unknown) in [(writes, may_be_applied), (reads, false)] {
            for (index, result) in results.into_iter().enumerate() {
                let error = result.unwrap_err();
                assert_eq!(error.code() == "outcome_unknown", is_unknown, "call {index}: {error}");
                assert_eq!(
                    error.to_string().contains("may still have been applied"),
                    is_unknown,
                    "call {index}: {error}"
                );
            }
        }
    }
}
