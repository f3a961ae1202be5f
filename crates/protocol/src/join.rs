//! Join codes, which admit computers to a cluster as nodes or administrators, and the routes that create and redeem them.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use thiserror::Error;
use utoipa::ToSchema;

use crate::address::HostAndPort;
use crate::id::NodeId;
use crate::invitation::{CertificateFingerprint, InvitationCode, ParseInvitationError, SECRET_BYTES};
use crate::membership::MemberStatus;
use crate::pasted_code::{CodeDefect, MAX_NODES};
use crate::user::UnixMillis;
use crate::{invitation, pasted_code};

pub mod route {
    /// `POST` replaces the join code. `DELETE` revokes it.
    pub const JOIN_CODE: &str = "/api/v1/cluster/join-code";
    /// `POST` redeems a join code.
    pub const JOIN: &str = "/api/v1/cluster/join";
}

/// The prefix of every join code.
pub const CODE_PREFIX: &str = "clusteradmin";

/// Maximum lifetime of a join code, in milliseconds: one week.
pub const MAX_CODE_TTL_MS: u64 = 7 * 24 * 3_600_000;

/// The release of this binary. A joining node must run the same one as the node that admits it.
pub const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// A code that admits a computer to the cluster. Anyone who has it has full control of the cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinCode {
    pub secret: [u8; SECRET_BYTES],
    /// Expiry time, by the cluster's clock.
    pub until: UnixMillis,
    /// Fingerprint of the CA that signs the node certificates.
    pub authority: CertificateFingerprint,
    /// The nodes' TLS addresses.
    pub nodes: Vec<HostAndPort>,
}

/// The payload formats. Append new variants at the end.
#[derive(Serialize, Deserialize)]
enum VersionedJoinCode {
    First(JoinCode),
}

impl fmt::Display for JoinCode {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nodes = self.nodes.iter().take(MAX_NODES).cloned().collect();
        pasted_code::write(formatter, CODE_PREFIX, &VersionedJoinCode::First(JoinCode { nodes, ..self.clone() }))
    }
}

/// A code that a user pasted: either an invitation for a new user, or a join code for a computer.
pub enum PastedCode {
    Invitation(InvitationCode),
    Join(JoinCode),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum ParseCodeError {
    #[error(
        "no invitation code or join code found; hint: copy the entire code, which starts with \"{}\" or \"{CODE_PREFIX}\"",
        invitation::CODE_PREFIX
    )]
    Missing,
    #[error("{kind} code is incomplete or corrupt; hint: copy the entire code again, from \"{prefix}\" to the end")]
    Incomplete { kind: &'static str, prefix: &'static str },
    #[error("the code was created by a newer release; hint: install that release and try again")]
    Newer,
}

impl FromStr for PastedCode {
    type Err = ParseCodeError;

    /// Extracts a code from `text`, ignoring surrounding text and line breaks.
    fn from_str(text: &str) -> Result<Self, ParseCodeError> {
        let invitation_error = match text.parse::<InvitationCode>() {
            Ok(code) => return Ok(PastedCode::Invitation(code)),
            Err(error) => error,
        };
        let join_defect = match pasted_code::find(CODE_PREFIX, text) {
            Ok(VersionedJoinCode::First(code)) => return Ok(PastedCode::Join(code)),
            Err(defect) => defect,
        };

        // Neither kind of code is usable. Report the more specific of the two errors.
        if invitation_error == ParseInvitationError::Newer || join_defect == CodeDefect::Newer {
            Err(ParseCodeError::Newer)
        } else if join_defect == CodeDefect::Incomplete {
            Err(ParseCodeError::Incomplete { kind: "join", prefix: CODE_PREFIX })
        } else if invitation_error == ParseInvitationError::Incomplete {
            Err(ParseCodeError::Incomplete { kind: "invitation", prefix: invitation::CODE_PREFIX })
        } else {
            Err(ParseCodeError::Missing)
        }
    }
}

/// Request body of `POST /api/v1/cluster/join-code`.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct JoinCodeRequest {
    /// The code's lifetime, in milliseconds. At most one week.
    pub for_ms: u64,
}

/// A new join code.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct JoinCodeResponse {
    /// The code for `cloud-node join` and `client join`.
    pub code: String,
}

/// Request body of `POST /api/v1/cluster/join`.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct JoinRequest {
    /// The secret in the join code, in base64.
    pub secret: String,
    /// The expiry time in the join code.
    pub until: UnixMillis,
    /// The node to admit. Omitted for a client.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<JoiningNode>,
}

/// A node that is about to join. It must accept connections at both addresses.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct JoiningNode {
    /// The release that the node runs.
    pub release: String,
    /// The node's client address.
    #[schema(value_type = String)]
    pub address: HostAndPort,
    /// The node's peer address.
    #[schema(value_type = String)]
    pub peer_address: HostAndPort,
    /// The lost member whose ID the node takes over.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<NodeId>,
}

/// What a computer needs to join.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct JoinResponse {
    /// The ID reserved for the node. Null for a client.
    pub node: Option<NodeId>,
    /// The contents of the secret files, by name. A client receives only `ca.pem` and `admin.token`.
    pub secrets: BTreeMap<String, String>,
    /// The current members.
    pub members: Vec<MemberStatus>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_code_is_never_taken_for_an_invitation() {
        let code = JoinCode {
            secret: [251; SECRET_BYTES],
            until: UnixMillis(1_790_000_000_000),
            authority: CertificateFingerprint::from_certificate(&[7; 400]),
            nodes: vec!["192.168.1.10:8001".parse().unwrap()],
        };
        let text = code.to_string();
        let message = format!("Join my Image Cloud:\r\n> {}\r\n> {}\r\n", &text[..60], &text[60..]);
        assert!(matches!(message.parse(), Ok(PastedCode::Join(parsed)) if parsed == code));
        assert_eq!(text.parse::<InvitationCode>(), Err(ParseInvitationError::Missing));
        for index in CODE_PREFIX.len()..text.len() {
            let mut mistyped = text.clone();
            mistyped.replace_range(index..=index, if text.as_bytes()[index] == b'a' { "b" } else { "a" });
            for damaged in [&text[..index], &mistyped] {
                assert_eq!(
                    damaged.parse::<PastedCode>().err(),
                    Some(ParseCodeError::Incomplete { kind: "join", prefix: CODE_PREFIX })
                );
            }
        }
        assert_eq!("hello".parse::<PastedCode>().err(), Some(ParseCodeError::Missing));
    }
}
