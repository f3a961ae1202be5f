//! The error responses of each kind of route, for the OpenAPI document.

use std::collections::BTreeMap;

use image_cloud_base::protocol::problem::ProblemCode;
use utoipa::IntoResponses;
use utoipa::openapi::{ContentBuilder, Header, Ref, RefOr, Response, ResponseBuilder};

/// Errors that any route can return: an invalid `Host`, `Origin` or token, or a node failure during the request.
const OF_ALL: [ProblemCode; 4] =
    [ProblemCode::Unauthorized, ProblemCode::Forbidden, ProblemCode::Dropped, ProblemCode::Internal];

macro_rules! refusals {
    ($($(#[$doc:meta])* $name:ident [$($code:ident),*];)+) => {$(
        $(#[$doc])*
        pub struct $name;

        impl IntoResponses for $name {
            fn responses() -> BTreeMap<String, RefOr<Response>> {
                described(&[$(ProblemCode::$code),*])
            }
        }
    )+};
}

refusals! {
    /// Only the errors common to all routes.
    Always [];
    OfQueries [BadRequest];
    /// Requests with a small body.
    OfCommands [BadRequest, TooLarge, TooSlow, Overloaded];
    /// Key-value reads.
    OfReads [BadRequest, NotLeader, NotFound, TooLarge, NoLeader, NoQuorum, Overloaded, OutcomeUnknown];
    /// Key-value writes.
    OfWrites [BadRequest, NotLeader, TooLarge, TooSlow, Conflict, NoLeader, NoQuorum, Overloaded, StorageFull, OutcomeUnknown];
    OfInvitations [BadRequest, NotLeader, TooLarge, TooSlow, Conflict, NoLeader, NoQuorum, Overloaded, StorageFull, OutcomeUnknown,
        NoClusterId];
    /// Requests for the cluster's name and public key.
    OfIdentity [NoClusterId];
    OfSignedReads [BadRequest, SignatureRefused, Denied, WrongCluster, BadImage, NotLeader, TooLarge, TooSlow, NoLeader, NoQuorum,
        Overloaded, OutcomeUnknown, NoClusterId];
    OfSignedWrites [BadRequest, SignatureRefused, Denied, WrongCluster, BadImage, NotFound, NotLeader, TooLarge, TooSlow, Conflict,
        NoLeader, NoQuorum, Overloaded, StorageFull, OutcomeUnknown, NoClusterId];
    OfJoints [BadRequest, SignatureRefused, NotFound, NotLeader, NoLeader, NoQuorum, Overloaded, OutcomeUnknown, NoClusterId];
    OfKeptReads [BadRequest, SignatureRefused, NotFound, Overloaded, NoClusterId];
    OfKeptWrites [BadRequest, SignatureRefused, TooLarge, TooSlow, Conflict, NoQuorum, Overloaded, StorageFull, NoClusterId];
    /// Membership changes.
    OfChanges [BadRequest, NotLeader, NotFound, TooLarge, TooSlow, Conflict, NoLeader, NoQuorum, Overloaded, OutcomeUnknown];
    OfUpgrades [NotLeader, Conflict, NoLeader, NoQuorum, Overloaded, OutcomeUnknown];
    OfBackups [NotLeader, NoLeader, NoQuorum, Overloaded, OutcomeUnknown, NoClusterId];
    OfWatches [BadRequest, Forgotten, Overloaded];
    /// Image jobs.
    OfJobs [SignatureRefused, NotFound, BadRequest, TooLarge, TooSlow, BadImage, CarrierTooSmall, Busy, NotActive, NoClusterId];
    /// State hash requests.
    OfHashes [Overloaded];
    /// Readiness checks.
    Unready [BadRequest, NotActive, NoQuorum];
}

/// Builds one response per HTTP status, described by the problem codes that map to it.
fn described(codes: &[ProblemCode]) -> BTreeMap<String, RefOr<Response>> {
    let mut names: BTreeMap<u16, Vec<String>> = BTreeMap::new();
    for code in codes.iter().chain(&OF_ALL) {
        names.entry(code.status()).or_default().push(format!("`{}`", code.name()));
    }
    names
        .into_iter()
        .map(|(status, names)| (status.to_string(), RefOr::T(refused(status, &names.join(", ")))))
        .collect()
}

fn refused(status: u16, codes: &str) -> Response {
    let problem = ContentBuilder::new().schema(Some(Ref::from_schema_name("Problem"))).build();
    let response = ResponseBuilder::new().description(codes).content("application/problem+json", problem);
    let header = |words: &str| {
        let mut header = Header::default();
        header.description = Some(words.to_owned());
        header
    };
    match status {
        307 => response.header("location", header("The same call at the leader")),
        401 => response.header("www-authenticate", header("The scheme: `Bearer`, `Basic` or `Image-Cloud`")),
        503 => response.header("retry-after", header("Seconds to wait, where another attempt is worth while")),
        _ => response,
    }
    .build()
}
