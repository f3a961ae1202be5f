//! The error responses of each kind of route, for the OpenAPI document.

use std::collections::BTreeMap;

use image_cloud_protocol::problem_details::ProblemCode;
use utoipa::IntoResponses;
use utoipa::openapi::{ContentBuilder, Header, Ref, RefOr, Response, ResponseBuilder};

/// Errors that any route can return: an invalid `Host`, `Origin` or token, or a node failure during the request.
const COMMON_CODES: [ProblemCode; 4] =
    [ProblemCode::Unauthorized, ProblemCode::Forbidden, ProblemCode::Dropped, ProblemCode::Internal];

/// For each `Name [codes];`, defines a type `Name` that a handler lists in its `responses(..)`. The type documents
/// these problem codes and the [`COMMON_CODES`].
macro_rules! error_responses {
    ($($(#[$doc:meta])* $name:ident [$($code:ident),*];)+) => {$(
        $(#[$doc])*
        pub struct $name;

        impl IntoResponses for $name {
            fn responses() -> BTreeMap<String, RefOr<Response>> {
                responses_by_status(&[$(ProblemCode::$code),*])
            }
        }
    )+};
}

error_responses! {
    /// Only the errors common to all routes.
    CommonErrors [];
    QueryErrors [BadRequest];
    /// Requests with a small body.
    CommandErrors [BadRequest, TooLarge, TooSlow, Overloaded];
    /// Key-value reads.
    ReadErrors [BadRequest, NotLeader, NotFound, TooLarge, NoLeader, NoQuorum, Overloaded, OutcomeUnknown];
    /// Key-value writes.
    WriteErrors [BadRequest, NotLeader, TooLarge, TooSlow, Conflict, NoLeader, NoQuorum, Overloaded, StorageFull, OutcomeUnknown];
    InvitationErrors [BadRequest, NotLeader, TooLarge, TooSlow, Conflict, NoLeader, NoQuorum, Overloaded, StorageFull, OutcomeUnknown,
        NoClusterId];
    /// Requests for the cluster's name and public key.
    IdentityErrors [NoClusterId];
    SignedReadErrors [BadRequest, SignatureRefused, Denied, WrongCluster, BadImage, NotLeader, TooLarge, TooSlow, NoLeader, NoQuorum,
        Overloaded, OutcomeUnknown, NoClusterId];
    SignedWriteErrors [BadRequest, SignatureRefused, Denied, WrongCluster, BadImage, NotFound, NotLeader, TooLarge, TooSlow, Conflict,
        NoLeader, NoQuorum, Overloaded, StorageFull, OutcomeUnknown, NoClusterId];
    /// Writes that depend on the owner's fence or record.
    FencedWriteErrors [BadRequest, SignatureRefused, Denied, WrongCluster, BadImage, NotFound, NotLeader, TooLarge, TooSlow, Conflict,
        Outdated, NoLeader, NoQuorum, Overloaded, StorageFull, OutcomeUnknown, NoClusterId];
    OwnerReadErrors [BadRequest, SignatureRefused, NotFound, NotLeader, Conflict, NoLeader, NoQuorum, Overloaded, OutcomeUnknown,
        NoClusterId];
    RelayErrors [BadRequest, SignatureRefused, NotFound, NotLeader, NoLeader, NoQuorum, Overloaded, OutcomeUnknown, NoClusterId];
    BlobReadErrors [BadRequest, SignatureRefused, NotFound, Overloaded, NoClusterId];
    BlobWriteErrors [BadRequest, SignatureRefused, NotLeader, TooLarge, TooSlow, Conflict, NoLeader, NoQuorum, Overloaded, StorageFull,
        OutcomeUnknown, NoClusterId];
    /// Membership changes.
    MembershipErrors [BadRequest, NotLeader, NotFound, TooLarge, TooSlow, Conflict, NoLeader, NoQuorum, Overloaded, OutcomeUnknown];
    JoinErrors [BadRequest, Denied, NotLeader, TooLarge, TooSlow, Conflict, NoLeader, NoQuorum, Overloaded, StorageFull, OutcomeUnknown];
    UpgradeErrors [NotLeader, Conflict, NoLeader, NoQuorum, Overloaded, OutcomeUnknown];
    WatchErrors [BadRequest, Forgotten, Overloaded];
    BackupErrors [BadRequest, NotLeader, NoLeader, NoQuorum, Overloaded, OutcomeUnknown, NoClusterId];
    BackupBlobErrors [BadRequest, NotFound, Overloaded, StorageFull];
    /// Image jobs.
    JobErrors [SignatureRefused, NotFound, BadRequest, TooLarge, TooSlow, BadImage, CarrierTooSmall, Busy, NotActive, NoClusterId];
    /// State hash requests.
    HashErrors [Overloaded];
    /// Readiness checks.
    ReadinessErrors [BadRequest, NotActive, NoQuorum];
}

/// Builds one response per HTTP status, described by the problem codes that map to it.
fn responses_by_status(codes: &[ProblemCode]) -> BTreeMap<String, RefOr<Response>> {
    let mut names_by_status: BTreeMap<u16, Vec<String>> = BTreeMap::new();
    for code in codes.iter().chain(&COMMON_CODES) {
        names_by_status.entry(code.status()).or_default().push(format!("`{}`", code.name()));
    }

    let mut responses = BTreeMap::new();
    for (status, names) in names_by_status {
        let response = error_response(status, &names.join(", "));
        responses.insert(status.to_string(), RefOr::T(response));
    }
    responses
}

fn error_response(status: u16, codes: &str) -> Response {
    let problem = ContentBuilder::new().schema(Some(Ref::from_schema_name("Problem"))).build();
    let response = ResponseBuilder::new().description(codes).content("application/problem+json", problem);
    let response = match status {
        307 => response.header("location", header("URL of the same request on the leader")),
        401 => {
            response.header("www-authenticate", header("The authentication scheme: `Bearer`, `Basic` or `Image-Cloud`"))
        }
        503 => response.header("retry-after", header("Seconds to wait before retrying, if a retry may succeed")),
        _ => response,
    };
    response.build()
}

fn header(description: &str) -> Header {
    let mut header = Header::default();
    header.description = Some(description.to_owned());
    header
}
