//! The errors of a client: [`AttemptError`] for one exchange with a node, [`ClientError`] for a whole call.

use std::error::Error;
use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::problem::{Problem, ProblemCode};
use image_cloud_base::protocol::status::NodeState;
use image_cloud_base::units::format::size;
use thiserror::Error;

/// Why one exchange with a node failed.
#[derive(Clone, Debug, Error)]
pub enum AttemptError {
    /// No node that takes jobs answered the announcement.
    #[error("no node takes jobs at present: `client status` shows all nodes")]
    NoNode,
    /// The node refused, with its reason.
    #[error("{0}")]
    Refused(Box<Problem>),
    /// No answer came in time.
    #[error("no answer within {} ms", .0.as_millis())]
    Timeout(Duration),
    /// The connection could not be made.
    #[error("connection failed: {0}")]
    Connection(String),
    /// The node's certificate is not trusted, or is not valid for the address.
    #[error("{0}")]
    Certificate(String),
    /// The connection broke off: the request may have arrived.
    #[error("connection broke off: {0}")]
    Broken(String),
    /// An HTTP error status without a reason. The server is no cloud node, or a proxy in between has answered.
    #[error("HTTP status {0} without a reason: is that address a cloud node?")]
    Status(u16),
    /// The answer does not have the form that this route returns.
    #[error("unexpected answer: {0}")]
    BadAnswer(String),
    /// The answer is larger than the client accepts.
    #[error("the answer takes {}, the limit is {}", size(*.have), size(*.limit))]
    AnswerTooLarge {
        /// The size of the answer as far as it is known, in bytes.
        have: u64,
        /// The limit in bytes.
        limit: u64,
    },
}

impl AttemptError {
    /// The failure in one word, for counters: `busy`, `timeout`, `connection`, `not_active`, `no_node`, ...
    pub fn code(&self) -> String {
        match self {
            AttemptError::NoNode => "no_node".into(),
            AttemptError::Refused(problem) => problem.code.name(),
            AttemptError::Timeout(_) => "timeout".into(),
            AttemptError::Connection(_) | AttemptError::Certificate(_) | AttemptError::Broken(_) => "connection".into(),
            AttemptError::Status(status) => format!("http_{status}"),
            AttemptError::BadAnswer(_) => "bad_answer".into(),
            AttemptError::AnswerTooLarge { .. } => "answer_too_large".into(),
        }
    }

    /// Whether the same request may succeed at another node or at another time.
    pub fn is_worth_a_retry(&self) -> bool {
        match self {
            AttemptError::Refused(problem) => problem.code.is_worth_a_retry(),
            AttemptError::Status(status) => *status >= 500,
            AttemptError::AnswerTooLarge { .. } => false,
            _ => true,
        }
    }

    /// Whether the node may have carried out the request in spite of this error.
    pub(crate) fn leaves_open(&self) -> bool {
        match self {
            AttemptError::Refused(problem) => {
                matches!(problem.code, ProblemCode::OutcomeUnknown | ProblemCode::Dropped | ProblemCode::Internal)
            }
            AttemptError::NoNode | AttemptError::Connection(_) | AttemptError::Certificate(_) => false,
            _ => true,
        }
    }

    /// The code of the node's refusal; none for any other error.
    pub(crate) fn refusal(&self) -> Option<ProblemCode> {
        if let AttemptError::Refused(problem) = self { Some(problem.code) } else { None }
    }

    /// Whether the error gives a reason, and not only says that the node does not answer.
    pub(crate) fn says_why(&self) -> bool {
        matches!(self, AttemptError::Refused(_) | AttemptError::Certificate(_))
    }

    /// How long the node asked the client to wait before the next attempt.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            AttemptError::Refused(problem) => problem.retry_after_ms.map(Duration::from_millis),
            _ => None,
        }
    }

    /// Whether the next attempt should prefer another node, because this one does not serve at present.
    pub(crate) fn speaks_against_the_node(&self) -> bool {
        match self {
            AttemptError::Refused(problem) => !matches!(problem.code, ProblemCode::Busy),
            AttemptError::NoNode => false,
            _ => true,
        }
    }

    pub(crate) fn from_transport(error: &reqwest::Error) -> Self {
        let cause = root_cause(error);
        if cause.contains("invalid peer certificate") {
            let hint = if cause.contains("UnknownIssuer") {
                ": is --ca the ca.pem of that cluster?"
            } else if cause.contains("not valid for name") {
                ": call the node by a name or address in its certificate"
            } else {
                ""
            };
            return AttemptError::Certificate(format!("{cause}{hint}"));
        }
        if error.is_connect() { AttemptError::Connection(cause) } else { AttemptError::Broken(cause) }
    }
}

/// The innermost reason: "Connection refused (os error 111)" rather than "error sending request".
fn root_cause(error: &dyn Error) -> String {
    let mut cause = error;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    cause.to_string()
}

/// Why a call to the cluster failed. Image jobs have an error of their own, [`RequestFailed`](crate::client::RequestFailed).
#[derive(Clone, Debug, Error)]
pub enum ClientError {
    #[error("no node is named: use --nodes 127.0.0.1:8001,127.0.0.1:8002, CLOUD_NODES or config/cluster.toml")]
    NoNodes,
    #[error(
        "\"{address}\" is not a node address ({reason}): use http://HOST:PORT or https://HOST:PORT, as in http://127.0.0.1:8001"
    )]
    BadAddress { address: String, reason: String },
    #[error(
        "{address} is served with TLS: name the cluster's ca.pem with --ca, CLOUD_CA or secrets in the configuration"
    )]
    NoAuthority { address: String },
    /// `Cluster::new` was called outside a tokio runtime, where its announcers could not run.
    #[error("the client must be made inside a tokio runtime")]
    NoRuntime,
    #[error("cannot set up the HTTP client: {0}")]
    Setup(String),
    #[error("no node {node} is known; the nodes that answer or are configured are {known}")]
    UnknownNode { node: NodeId, known: String },
    #[error("node {node} is {state} after {seconds} s: `client status` shows how it goes on")]
    NotYet { node: NodeId, state: NodeState, seconds: u64 },
    #[error("no confirmed coordinator at present: `client status` shows the nodes, and why")]
    NoCoordinator,
    #[error("no node answered at {addresses} ({why}): {advice}")]
    NobodyAnswers { addresses: String, why: String, advice: &'static str },
    #[error("node at {address}: {source}")]
    Exchange { address: String, source: AttemptError },
}

impl ClientError {
    /// The failure in one word, for counters, as [`AttemptError::code`].
    pub fn code(&self) -> String {
        match self {
            ClientError::Exchange { source, .. } => source.code(),
            ClientError::NobodyAnswers { .. } | ClientError::NoCoordinator => "no_node".into(),
            _ => "client".into(),
        }
    }

    /// The code of a node's refusal; none for any other error.
    pub fn refusal(&self) -> Option<ProblemCode> {
        match self {
            ClientError::Exchange { source, .. } => source.refusal(),
            _ => None,
        }
    }

    /// Turns an error that is worth a retry into [`ProblemCode::OutcomeUnknown`]. Call this if an earlier attempt of the request may have
    /// been carried out: the error speaks only for the last attempt. `same` names the id with which to repeat the request.
    pub(crate) fn after_an_open_attempt(self, same: &str) -> Self {
        let (address, said) = match self {
            ClientError::Exchange { address, source }
                if source.is_worth_a_retry() && source.refusal() != Some(ProblemCode::OutcomeUnknown) =>
            {
                (address, source.to_string())
            }
            ClientError::NobodyAnswers { addresses, .. } => (addresses, "no node answered".to_owned()),
            other => return other,
        };
        let detail = format!("{said}; the request may have been done all the same: repeat it with {same}");
        let source = AttemptError::Refused(Box::new(Problem::new(ProblemCode::OutcomeUnknown, detail)));
        ClientError::Exchange { address, source }
    }

    /// The text of a node's refusal, without the node's address; for any other error, the whole error.
    pub fn reason(&self) -> String {
        match self {
            ClientError::Exchange { source: AttemptError::Refused(problem), .. } => problem.detail.clone(),
            other => other.to_string(),
        }
    }
}
