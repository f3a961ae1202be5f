//! Uploads an image to the chosen node and reads the output PNG.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use image_cloud_image::buffers;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::job::{ImageLabel, SealedImageEncoding, route};
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::user::{BodyHash, UnixMillis};
use reqwest::header::HeaderMap;
use reqwest::{RequestBuilder, Url};

use super::{Job, JobSpec};
use crate::api::client_core::{Attempt, ClientInput, Progress, ResponseHead};
use crate::api::cluster_client::ClusterClientState;
use crate::api::driver::parse_node_report;
use crate::api::{NodeRequestError, UserRequestSigner, http};

/// The owner and access terms of a sealed (encrypted) image.
#[derive(Clone, Debug)]
pub struct ImageOwnershipTerms {
    /// The owner's signer.
    pub signer: Arc<UserRequestSigner>,
    /// Recipients (by name or ID) and their view quotas. If empty, only the owner can open the image.
    pub to: Vec<(String, u64)>,
    /// When the rights expire.
    pub expires: Option<UnixMillis>,
    /// Whether recipients may give back views that they have leased (reserved for offline use).
    pub leases_returnable: bool,
    /// The hash of the original image, which the owner signs.
    pub body: BodyHash,
}

/// A successful upload response.
pub(super) struct JobUploadResponse {
    pub image: Bytes,
    /// The node that ran the job, if reported.
    pub node: Option<NodeId>,
    pub job_time: Duration,
    /// Whether the response came from the node's idempotency cache.
    pub repeated: bool,
    /// The job's time in the node's queue and on its worker, if reported.
    pub queue_and_work: Option<(Duration, Duration)>,
}

/// Performs one attempt of a job, and reports its progress to the client's core.
pub(super) async fn upload(
    client_state: &ClusterClientState,
    job: &Job,
    attempt: Attempt,
) -> Result<JobUploadResponse, NodeRequestError> {
    let request = upload_request(client_state, job, &attempt)?;
    let response = http::send(request).await?;

    let headers = response.headers();
    let node = header(headers, route::NODE).and_then(|text| text.parse().ok());
    let job_time = micros_header(headers, route::JOB_MICROS).unwrap_or_default();
    let queue_and_work = queue_and_work_times(headers);
    let repeated = header(headers, route::REPEATED) == Some("true");
    let content_length = response.content_length();

    let report_progress = |progress| client_state.driver.step(ClientInput::Progress(attempt.id, progress));
    // Without a length, assume that the output is as large as the input.
    let expected_bytes = content_length.unwrap_or(job.image.len() as u64);
    let head = ResponseHead { bytes: expected_bytes, node, report: parse_node_report(headers), queue_and_work };
    report_progress(Progress::Response(head));

    let on_chunk = |bytes| report_progress(Progress::Received(bytes as u64));
    let body =
        http::read_body_with(response, client_state.settings.answer_limit, buffers::with_capacity, on_chunk).await?;
    // Only a buffer of known length came from the buffer pool, to which `freeze` returns it after use.
    let image = if content_length.is_some() { buffers::freeze(body) } else { Bytes::from(body) };
    Ok(JobUploadResponse { image, node, job_time, repeated, queue_and_work })
}

fn upload_request(
    client_state: &ClusterClientState,
    job: &Job,
    attempt: &Attempt,
) -> Result<RequestBuilder, NodeRequestError> {
    let driver = &client_state.driver;
    let url = job_url(&attempt.url, job)?;
    let request = driver.pool.client().post(url.clone());
    let request = match signature(&url, job) {
        Some(signature) => request.header("authorization", signature),
        None => client_state.settings.credentials.apply(url.as_str(), request),
    };
    let mut request = request
        .header(route::REQUEST_ID, job.id.to_string())
        .header(route::CLIENT_ID, &driver.client_id)
        .header(route::CANCEL_ON_CLOSE, "true")
        .header("content-type", "application/octet-stream");
    if let Some(limit) = attempt.time_limit {
        request = request.header(route::TIMEOUT_MS, limit.as_millis() as u64);
    }
    Ok(driver.with_upload(request, attempt.id, job.image.clone()))
}

/// Signs the upload if the job has a signer. Signatures expire after two minutes, so each attempt is signed separately.
fn signature(url: &Url, job: &Job) -> Option<String> {
    let (signer, body_hash) = match &job.work {
        JobSpec::SealOwned(_, ImageOwnershipTerms { signer, body, .. }) => (signer, *body),
        JobSpec::SignedLabel(_, signer) => (signer, BodyHash::from_body(&job.image)),
        JobSpec::Seal(_) | JobSpec::Label(_) => return None,
    };
    let path = match url.query() {
        Some(query) => format!("{}?{query}", url.path()),
        None => url.path().to_owned(),
    };
    Some(signer.authorization("POST", &path, body_hash, job.id))
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

fn micros_header(headers: &HeaderMap, name: &str) -> Option<Duration> {
    let micros = header(headers, name)?.parse().ok()?;
    Some(Duration::from_micros(micros))
}

fn queue_and_work_times(headers: &HeaderMap) -> Option<(Duration, Duration)> {
    let queue = micros_header(headers, route::QUEUE_MICROS)?;
    let work = micros_header(headers, route::WORK_MICROS)?;
    Some((queue, work))
}

fn job_url(node_url: &str, job: &Job) -> Result<Url, NodeRequestError> {
    let (path, params) = match &job.work {
        JobSpec::Seal(encoding) => (route::SEAL, seal_params(*encoding, &job.name)),
        JobSpec::SealOwned(encoding, ImageOwnershipTerms { to: recipients, expires, leases_returnable, .. }) => {
            let mut params = seal_params(*encoding, &job.name);
            if !recipients.is_empty() {
                let quotas: Vec<String> = recipients.iter().map(|(user, views)| format!("{user}={views}")).collect();
                params.push(("to", quotas.join(",")));
            }
            if let Some(UnixMillis(millis)) = expires {
                params.push(("expires", millis.to_string()));
            }
            if *leases_returnable {
                params.push(("leases_returnable", "true".to_owned()));
            }
            (route::SEAL, params)
        }
        JobSpec::Label(label) | JobSpec::SignedLabel(label, _) => {
            (route::LABEL, vec![("to", label.usernames.join(",")), ("quota", label.quota.to_string())])
        }
    };
    Url::parse_with_params(&format!("{node_url}{path}"), params)
        .map_err(|error| NodeRequestError::BadAnswer(format!("invalid URL {node_url}: {error}")))
}

fn seal_params(encoding: SealedImageEncoding, name: &str) -> Vec<(&'static str, String)> {
    let encoding_name = match encoding {
        SealedImageEncoding::Compact => "compact",
        SealedImageEncoding::Stored => "stored",
    };
    vec![("form", encoding_name.to_owned()), ("name", name.to_owned())]
}

/// Rejects user names that cannot be encoded. Label names are comma-separated, so a name containing a comma would be
/// split in two.
pub(super) fn validate_usernames(work: &JobSpec) -> Result<(), NodeRequestError> {
    let ImageLabel { usernames, .. } = match work {
        JobSpec::Label(label) | JobSpec::SignedLabel(label, _) => label,
        JobSpec::Seal(_) | JobSpec::SealOwned(..) => return Ok(()),
    };
    if usernames.is_empty() {
        return Err(bad_request("a label requires at least one user".into()));
    }
    if let Some(name) = usernames.iter().find(|name| is_invalid_username(name)) {
        return Err(bad_request(format!(
            "invalid user name \"{}\": must not be empty or contain commas, control characters, or leading or \
             trailing spaces",
            name.escape_debug()
        )));
    }
    Ok(())
}

fn is_invalid_username(name: &str) -> bool {
    name.is_empty() || name.contains(',') || name.trim() != name || name.contains(char::is_control)
}

fn bad_request(message: String) -> NodeRequestError {
    NodeRequestError::Refused(Box::new(ProblemDetails::new(ProblemCode::BadRequest, message)))
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::RequestId;

    use super::*;

    fn job(work: JobSpec) -> Job {
        Job { id: RequestId([2; 16]), image: Bytes::new(), name: "my cat & dog.jpg".into(), work }
    }

    #[test]
    fn url_encodes_operation_and_parameters() {
        let url = |work| job_url("http://127.0.0.1:8001", &job(work)).unwrap().to_string();
        assert_eq!(
            url(JobSpec::Seal(SealedImageEncoding::Stored)),
            "http://127.0.0.1:8001/api/v1/images/seal?form=stored&name=my+cat+%26+dog.jpg"
        );
        let secret = image_cloud_base::identity::UserPrivateKeys::from_bytes(&[1; 64]);
        let signer = Arc::new(UserRequestSigner::new(
            image_cloud_protocol::id::ClusterId([1; 32]),
            secret.public().user(),
            secret,
        ));
        let to = vec![("bob".to_owned(), 3), ("carol".to_owned(), 1)];
        let expires = Some(UnixMillis(1_700_000_000_000));
        let ownership =
            ImageOwnershipTerms { signer, to, expires, leases_returnable: true, body: BodyHash::from_body(b"") };
        assert_eq!(
            url(JobSpec::SealOwned(SealedImageEncoding::Compact, ownership)),
            "http://127.0.0.1:8001/api/v1/images/seal?form=compact&name=my+cat+%26+dog.jpg&to=bob%3D3%2Ccarol%3D1\
             &expires=1700000000000&leases_returnable=true"
        );
        let label = ImageLabel { usernames: vec!["alice".into(), "b&b".into()], quota: 5 };
        assert_eq!(url(JobSpec::Label(label)), "http://127.0.0.1:8001/api/v1/images/label?to=alice%2Cb%26b&quota=5");
    }

    #[test]
    fn invalid_usernames_are_rejected() {
        for names in [&["a,b"][..], &[""], &[" a"], &["a\n"], &[]] {
            let usernames = names.iter().map(|&name| name.to_owned()).collect();
            let error = validate_usernames(&JobSpec::Label(ImageLabel { usernames, quota: 1 })).unwrap_err();
            assert!(!error.is_retryable(), "{names:?}: {error}");
        }
        let usernames = vec!["José García".into()];
        assert!(validate_usernames(&JobSpec::Label(ImageLabel { usernames, quota: 1 })).is_ok());
    }

    #[test]
    fn queue_and_work_times_come_from_their_own_headers() {
        let mut headers = HeaderMap::new();
        headers.insert(route::QUEUE_MICROS, 3000_u64.into());
        assert_eq!(queue_and_work_times(&headers), None);
        headers.insert(route::WORK_MICROS, 8000_u64.into());
        assert_eq!(queue_and_work_times(&headers), Some((Duration::from_millis(3), Duration::from_millis(8))));
    }
}
