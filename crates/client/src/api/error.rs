//! Client errors: [`NodeRequestError`] for a single attempt at one node, and [`ClientError`] for a whole call.
//!
//! A message has the form `CAUSE; hint: STEP; then STEP`, in which the steps are optional. A node's message describes
//! only one attempt, so the client rewrites it if the call is still retrying or another attempt may have been applied.

use std::error::Error;
use std::io;
use std::iter::successors;
use std::time::Duration;

use image_cloud_base::platform::net;
use image_cloud_base::time::unix_millis;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::status::NodeState;
use image_cloud_protocol::time::format_utc;
use image_cloud_protocol::units::format::format_size;
use rustls::CertificateError;
use thiserror::Error;

use super::loopback::is_loopback;
use super::resolver::pending_lookup_error;

/// The next step if nodes on other computers do not respond.
pub(super) const REMOTE_NODES_ADVICE: &str =
    "check that the nodes are running and reachable from this machine, and pass any changed address with --nodes";

/// The next step if a node's host name is still being resolved when a call fails.
pub(super) const SLOW_LOOKUP_ADVICE: &str =
    "DNS lookups are too slow, so add the names to the hosts file, or use IP addresses";

/// Stands for [`io::ErrorKind::ConnectionRefused`] in a [`NodeRequestError::Connection`].
const CONNECTION_REFUSED: &str = "Connection refused";

/// How current and early nodes say that a request is for another cluster. Only these words tell that rejection from the
/// one for an image of another cluster, which has the same code.
const FOREIGN_NODE_PHRASES: [&str; 2] = ["belongs to a different cluster than", "another cluster than that of your"];

/// The failure of a single attempt at one node.
#[derive(Clone, Debug, Error)]
pub enum NodeRequestError {
    /// No node that accepts jobs responded when the client announced an image job.
    #[error("no node is currently accepting jobs (see `client status`)")]
    NoNode,
    /// The node rejected the request.
    #[error("{0}")]
    Refused(Box<ProblemDetails>),
    /// The request timed out.
    #[error("no response within {} ms", .0.as_millis())]
    Timeout(Duration),
    /// The connection could not be established.
    #[error("connection failed: {0}")]
    Connection(String),
    /// The node's certificate is not trusted, or is not valid for the address.
    #[error("{0}")]
    Certificate(String),
    /// The connection was lost, possibly after the request arrived.
    #[error("connection lost: {0}")]
    Broken(String),
    /// An HTTP error without problem details, from a proxy or a server that is not a cloud node.
    #[error("HTTP status {0} without error details (the address may not be a cloud node)")]
    Status(u16),
    /// The response does not have the format expected for the route.
    #[error("unexpected response: {0}")]
    BadAnswer(String),
    /// The response exceeds the client's size limit.
    #[error("response of {} exceeds the limit of {}", format_size(*.have), format_size(*.limit))]
    AnswerTooLarge {
        /// The response size in bytes, as far as it is known.
        have: u64,
        /// The limit in bytes.
        limit: u64,
    },
}

impl NodeRequestError {
    /// Returns a short label for metrics, such as `busy`, `timeout`, `connection`, `not_active` or `no_node`.
    pub fn code(&self) -> String {
        match self {
            NodeRequestError::NoNode => "no_node".into(),
            NodeRequestError::Refused(problem) => problem.code.name(),
            NodeRequestError::Timeout(_) => "timeout".into(),
            NodeRequestError::Connection(_) | NodeRequestError::Certificate(_) | NodeRequestError::Broken(_) => {
                "connection".into()
            }
            NodeRequestError::Status(status) => format!("http_{status}"),
            NodeRequestError::BadAnswer(_) => "bad_answer".into(),
            NodeRequestError::AnswerTooLarge { .. } => "answer_too_large".into(),
        }
    }

    /// Returns whether the same request may succeed on another node or at a later time.
    pub fn is_retryable(&self) -> bool {
        match self {
            NodeRequestError::Refused(problem) => problem.code.is_retryable(),
            NodeRequestError::Status(status) => *status >= 500,
            NodeRequestError::AnswerTooLarge { .. } => false,
            _ => true,
        }
    }

    /// Returns whether the node may have applied the request despite this error.
    pub(crate) fn is_outcome_unknown(&self) -> bool {
        match self {
            NodeRequestError::Refused(problem) => {
                matches!(problem.code, ProblemCode::OutcomeUnknown | ProblemCode::Dropped | ProblemCode::Internal)
            }
            NodeRequestError::NoNode | NodeRequestError::Connection(_) | NodeRequestError::Certificate(_) => false,
            _ => true,
        }
    }

    /// Returns the problem code if the node rejected the request.
    pub(crate) fn problem_code(&self) -> Option<ProblemCode> {
        if let NodeRequestError::Refused(problem) = self { Some(problem.code) } else { None }
    }

    /// Returns whether a node of another cluster has the address.
    pub(crate) fn is_foreign_node(&self) -> bool {
        let NodeRequestError::Refused(problem) = self else { return false };
        problem.code == ProblemCode::WrongCluster
            && FOREIGN_NODE_PHRASES.iter().any(|phrase| problem.detail.contains(phrase))
    }

    /// Returns whether the request found no node of this cluster at the address.
    pub(crate) fn is_unreachable(&self) -> bool {
        matches!(self, NodeRequestError::Connection(_)) || self.is_foreign_node()
    }

    /// Returns whether a node of this cluster rejected the request.
    pub(crate) fn is_rejection_by_member(&self) -> bool {
        matches!(self, NodeRequestError::Refused(_)) && !self.is_foreign_node()
    }

    /// Returns whether the error identifies a specific cause, as opposed to a lack of response from this cluster.
    pub(crate) fn is_diagnostic(&self) -> bool {
        self.is_rejection_by_member() || matches!(self, NodeRequestError::Certificate(_))
    }

    /// Returns the message without a claim that the request was not applied. That claim covers only one
    /// attempt, and another attempt may have been applied.
    pub(crate) fn without_outcome(&self) -> String {
        self.to_string().replace("; the request was not applied", "").replace(", so the request was not applied", "")
    }

    /// Returns the message to show while the client is still retrying. If the node has advised the user to retry, the
    /// message advises them to wait instead.
    pub(crate) fn describe_wait(&self) -> String {
        if self.problem_code() == Some(ProblemCode::OutcomeUnknown) {
            return replace_last_step(&self.to_string(), "wait while this command retries");
        }
        self.without_outcome()
    }

    /// Returns the retry delay that the node requested.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            NodeRequestError::Refused(problem) => problem.retry_after_ms.map(Duration::from_millis),
            _ => None,
        }
    }

    /// Returns whether the node's computer is reachable, but nothing listens on the port.
    pub fn is_connection_refused(&self) -> bool {
        matches!(self, NodeRequestError::Connection(cause) if cause == CONNECTION_REFUSED)
    }

    pub(crate) fn from_transport(error: &reqwest::Error) -> Self {
        NodeRequestError::from_cause(error, error.is_connect())
    }

    /// Classifies an error by the types and kinds of its causes, because the operating system's messages are localized.
    fn from_cause(error: &(dyn Error + 'static), failed_to_connect: bool) -> Self {
        let causes = successors(Some(error), |&cause| next_cause(cause));
        let root = causes.clone().last().unwrap_or(error);
        if let Some(rustls::Error::InvalidCertificate(defect)) = root.downcast_ref() {
            return NodeRequestError::Certificate(describe_defect(defect));
        }
        if !failed_to_connect {
            return NodeRequestError::Broken(root.to_string());
        }

        let mut io_kinds = causes.filter_map(|cause| cause.downcast_ref::<io::Error>()).map(io::Error::kind);
        if io_kinds.clone().any(|kind| kind == io::ErrorKind::ConnectionRefused) {
            return NodeRequestError::Connection(CONNECTION_REFUSED.to_owned());
        }
        let hint = io_kinds.find_map(net::connect_hint).unwrap_or_default();
        NodeRequestError::Connection(format!("{root}{hint}"))
    }
}

/// Like [`Error::source`], but does not skip the error that an [`io::Error`] wraps.
fn next_cause<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a (dyn Error + 'static)> {
    let Some(io_error) = error.downcast_ref::<io::Error>() else { return error.source() };
    let wrapped = io_error.get_ref()?;
    Some(wrapped)
}

fn describe_defect(defect: &CertificateError) -> String {
    let clock_and_hint =
        format!("by this computer's clock, which shows {}; hint: correct the clock", format_utc(unix_millis()));
    match defect {
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            format!("the node's certificate is not valid yet {clock_and_hint}")
        }
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            format!("the node's certificate has expired {clock_and_hint}, or renew the certificate")
        }
        CertificateError::UnknownIssuer => format!(
            "invalid peer certificate: {defect}, so the node belongs to another cluster; hint: if your cluster has \
             moved, pass its new address with --nodes, and --cluster ID if you have joined several; hint: to use the \
             other cluster instead, run `client join` with its code, or pass its ca.pem with --ca"
        ),
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            format!("invalid peer certificate: {defect} (use a host name or address listed in the node's certificate)")
        }
        _ => format!("invalid peer certificate: {defect}"),
    }
}

/// Returns the hint to append if the node did not respond, and a slow DNS lookup or a changed address may be the cause.
/// Returns an empty string otherwise.
fn address_hint(address: &str, error: &NodeRequestError) -> String {
    let is_unresponsive = matches!(error, NodeRequestError::Connection(_) | NodeRequestError::Timeout(_));
    let lookup_error = pending_lookup_error(address);
    if !is_unresponsive {
        return String::new();
    }
    if let Some(lookup_error) = lookup_error {
        return format!(" ({lookup_error}); hint: {SLOW_LOOKUP_ADVICE}");
    }
    let is_remote = address.parse().is_ok_and(|url| !is_loopback(&url));
    if is_remote { format!("; hint: {REMOTE_NODES_ADVICE}") } else { String::new() }
}

/// The failure of a call to the cluster. Image jobs use [`JobError`](crate::JobError) instead.
#[derive(Clone, Debug, Error)]
pub enum ClientError {
    #[error(
        "no nodes specified; hint: pass --nodes 127.0.0.1:8001,127.0.0.1:8002, set CLOUD_NODES, or list them in \
         config/cluster.toml"
    )]
    NoNodes,
    #[error(
        "\"{address}\" is not a node address ({reason}); hint: use http://HOST:PORT or https://HOST:PORT, e.g. \
         http://127.0.0.1:8001"
    )]
    BadAddress { address: String, reason: String },
    #[error(
        "{address} uses TLS, but no CA is configured; hint: run `client join` with a join code from `cloud-node code`, \
         or pass the cluster's ca.pem with --ca or CLOUD_CA, and its admin token if needed"
    )]
    NoAuthority { address: String },
    /// `Cluster::new` was called outside a tokio runtime, which its background tasks need.
    #[error("the client must be created inside a tokio runtime")]
    NoRuntime,
    #[error("cannot set up the HTTP client: {0}")]
    Setup(String),
    #[error("unknown node {node} (configured or responding nodes: {known})")]
    UnknownNode { node: NodeId, known: String },
    #[error("node {node} is still {state} after {seconds} s; hint: run `client status` to follow its progress")]
    NotYet { node: NodeId, state: NodeState, seconds: u64 },
    #[error("there is currently no confirmed coordinator; hint: run `client status` to see why")]
    NoCoordinator,
    #[error("no node responded at {addresses} ({why}); hint: {advice}")]
    NobodyAnswers { addresses: String, why: String, advice: &'static str },
    /// A request to the node at `address` failed.
    #[error("node at {address}: {source}{}", address_hint(.address, .source))]
    Exchange { address: String, source: NodeRequestError },
}

impl ClientError {
    /// Returns a short label for metrics. See [`NodeRequestError::code`].
    pub fn code(&self) -> String {
        match self {
            ClientError::Exchange { source, .. } => source.code(),
            ClientError::NobodyAnswers { .. } | ClientError::NoCoordinator => "no_node".into(),
            _ => "client".into(),
        }
    }

    /// Returns the problem code if a node rejected the request.
    pub fn problem_code(&self) -> Option<ProblemCode> {
        match self {
            ClientError::Exchange { source, .. } => source.problem_code(),
            _ => None,
        }
    }

    /// Like [`Self::problem_code`], but `None` if the node belongs to another cluster. Its rejection says nothing about
    /// this cluster's images and permissions.
    #[doc(hidden)]
    pub fn member_problem_code(&self) -> Option<ProblemCode> {
        match self {
            ClientError::Exchange { source, .. } if source.is_rejection_by_member() => source.problem_code(),
            _ => None,
        }
    }

    /// Converts a retryable error into [`ProblemCode::OutcomeUnknown`]. Use this when an earlier attempt may have been
    /// applied, since the error describes only the last attempt. `advice` is the next step.
    #[doc(hidden)]
    pub fn into_outcome_unknown(self, advice: &str) -> Self {
        let (address, detail) = match self {
            ClientError::Exchange { address, source } if source.problem_code() == Some(ProblemCode::OutcomeUnknown) => {
                (address, replace_last_step(&source.to_string(), advice))
            }
            ClientError::Exchange { address, source } if source.is_retryable() || source.is_foreign_node() => {
                let message = source.without_outcome() + address_hint(&address, &source).as_str();
                (address, describe_unknown_outcome(&message, advice))
            }
            ClientError::NobodyAnswers { addresses, advice: existing_advice, .. } => {
                let message = format!("no node responded; hint: {existing_advice}");
                (addresses, describe_unknown_outcome(&message, advice))
            }
            other => return other,
        };
        let source = NodeRequestError::Refused(Box::new(ProblemDetails::new(ProblemCode::OutcomeUnknown, detail)));
        ClientError::Exchange { address, source }
    }

    /// Returns the node's error message without its address, or the full message for any other error.
    pub fn reason(&self) -> String {
        match self {
            ClientError::Exchange { source: NodeRequestError::Refused(problem), .. } => problem.detail.clone(),
            other => other.to_string(),
        }
    }
}

/// Adds the unknown outcome to the message of the last attempt, and `advice` to its hint.
pub(super) fn describe_unknown_outcome(message: &str, advice: &str) -> String {
    let outcome = "but the request may still have been applied";
    match message.split_once("; hint: ") {
        Some((cause, existing_advice)) => format!("{cause}, {outcome}; hint: {existing_advice}; then {advice}"),
        None => format!("{message}, {outcome}; hint: {advice}"),
    }
}

/// Replaces the last step of a node's hint with `advice`, because only the client knows whether a retry is still safe.
fn replace_last_step(message: &str, advice: &str) -> String {
    if let Some((start, _)) = message.rsplit_once("; then ") {
        return format!("{start}; then {advice}");
    }
    let cause = message.split_once("; hint: ").map_or(message, |(cause, _)| cause);
    format!("{cause}; hint: {advice}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_of_a_node_to_retry_is_replaced() {
        for (detail, expected) in [
            ("unknown; hint: retry it", "unknown; hint: check first"),
            ("unknown; hint: reduce the traffic; then retry it", "unknown; hint: reduce the traffic; then check first"),
        ] {
            let source = NodeRequestError::Refused(Box::new(ProblemDetails::new(ProblemCode::OutcomeUnknown, detail)));
            assert_eq!(source.describe_wait(), expected.replace("check first", "wait while this command retries"));
            let error = ClientError::Exchange { address: "a".to_owned(), source };
            assert_eq!(error.into_outcome_unknown("check first").reason(), expected);
        }
    }

    #[test]
    fn unknown_outcome_does_not_also_deny_the_write() {
        for (detail, hint) in [
            ("no leader", "retry with ID 7"),
            ("no leader; the request was not applied", "retry with ID 7"),
            ("no leader, so the request was not applied; hint: wait", "wait; then retry with ID 7"),
        ] {
            let source = NodeRequestError::Refused(Box::new(ProblemDetails::new(ProblemCode::NoLeader, detail)));
            let error =
                ClientError::Exchange { address: "a".to_owned(), source }.into_outcome_unknown("retry with ID 7");
            assert_eq!(error.reason(), format!("no leader, but the request may still have been applied; hint: {hint}"));
        }
    }

    #[test]
    fn errors_at_a_former_address_say_how_to_pass_the_new_one() {
        let at = |address: &str, source| ClientError::Exchange { address: address.to_owned(), source };
        let timeout = NodeRequestError::Timeout(Duration::ZERO);
        assert!(!at("http://127.0.0.1:8001", timeout.clone()).to_string().contains("hint"));
        let foreign = NodeRequestError::Certificate(describe_defect(&CertificateError::UnknownIssuer));
        for source in [timeout, NodeRequestError::Connection(String::new()), foreign] {
            let error = at("https://192.0.2.1:8001", source);
            for message in [error.to_string(), error.into_outcome_unknown("retry with ID 7").to_string()] {
                assert_eq!(message.matches("--nodes").count(), 1, "{message}");
            }
        }
    }

    #[test]
    fn errors_are_recognized_by_kind() {
        let classify = |error: io::Error| NodeRequestError::from_cause(&io::Error::other(error), true);
        assert!(
            classify(io::Error::new(io::ErrorKind::ConnectionRefused, "Verbindung verweigert")).is_connection_refused()
        );
        assert!(!classify(io::Error::other("the name server refused the query")).is_connection_refused());
        let early = classify(io::Error::other(rustls::Error::from(CertificateError::NotValidYet)));
        assert!(early.is_diagnostic() && early.to_string().contains("correct the clock"));
    }

    #[test]
    fn oversized_response_is_reported_with_its_size_and_the_limit() {
        let error = NodeRequestError::AnswerTooLarge { have: 900, limit: 700 };
        assert_eq!(error.to_string(), "response of 900 B exceeds the limit of 700 B");
    }
}
