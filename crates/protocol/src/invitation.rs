//! Invitation codes. An administrator sends a code to a new user; it contains the user name, the invitation secret, the
//! node addresses and the CA fingerprint.

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::address::HostAndPort;
use crate::pasted_code;
use crate::pasted_code::{CodeDefect, MAX_NODES};
use crate::user::{UnixMillis, check_name};

/// The prefix of every invitation code.
pub(crate) const CODE_PREFIX: &str = "imagecloud";

/// Length of an invitation secret, in bytes.
pub const SECRET_BYTES: usize = 24;

/// An invitation for one user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InvitationCode {
    /// The only user name that this invitation can register.
    pub name: String,
    pub secret: [u8; SECRET_BYTES],
    /// Expiry time.
    pub until: UnixMillis,
    /// Fingerprint of the CA that signs the node certificates.
    pub authority: CertificateFingerprint,
    /// The nodes' TLS addresses, in order of preference.
    pub nodes: Vec<HostAndPort>,
}

/// The first half of a certificate's BLAKE3 hash. Forging a matching certificate is infeasible.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateFingerprint([u8; 16]);

impl CertificateFingerprint {
    /// `certificate` is in DER encoding.
    pub fn from_certificate(certificate: &[u8]) -> CertificateFingerprint {
        let hash = blake3::hash(certificate);
        CertificateFingerprint(*hash.as_bytes().first_chunk().expect("hash is 32 bytes"))
    }
}

/// Encodes an invitation secret in the form presented to a node.
pub fn encode_secret(secret: &[u8; SECRET_BYTES]) -> String {
    BASE64_STANDARD.encode(secret)
}

/// The payload formats. Append new variants at the end.
#[derive(Serialize, Deserialize)]
enum VersionedInvitationCode {
    First(InvitationCode),
}

/// An error parsing an invitation code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum ParseInvitationError {
    #[error("no invitation code found; hint: copy the entire code, which starts with \"{CODE_PREFIX}\"")]
    Missing,
    #[error(
        "invitation code is incomplete or corrupt; hint: copy the entire code again, from \"{CODE_PREFIX}\" to the end"
    )]
    Incomplete,
    #[error("invitation code was created by a newer release; hint: install that release and try again")]
    Newer,
}

impl fmt::Display for InvitationCode {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nodes = self.nodes.iter().take(MAX_NODES).cloned().collect();
        let payload = VersionedInvitationCode::First(InvitationCode { nodes, ..self.clone() });
        pasted_code::write(formatter, CODE_PREFIX, &payload)
    }
}

impl FromStr for InvitationCode {
    type Err = ParseInvitationError;

    /// Extracts an invitation code from `text`, ignoring surrounding text and line breaks.
    fn from_str(text: &str) -> Result<Self, ParseInvitationError> {
        let code = match pasted_code::find(CODE_PREFIX, text) {
            Ok(VersionedInvitationCode::First(code)) => code,
            Err(CodeDefect::Incomplete) => return Err(ParseInvitationError::Incomplete),
            Err(CodeDefect::Missing) => return Err(ParseInvitationError::Missing),
            Err(CodeDefect::Newer) => return Err(ParseInvitationError::Newer),
        };
        // Codes are untrusted input and the name is printed to the terminal, so an invalid name counts as corruption.
        if check_name(&code.name).is_err() {
            return Err(ParseInvitationError::Incomplete);
        }
        Ok(code)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_code() -> InvitationCode {
        InvitationCode {
            name: "bob".to_owned(),
            secret: [251; SECRET_BYTES],
            until: UnixMillis(1_790_000_000_000),
            authority: CertificateFingerprint::from_certificate(&[7; 400]),
            nodes: (8001..=8003).map(|port| format!("192.168.1.10:{port}").parse().unwrap()).collect(),
        }
    }

    #[test]
    fn code_is_short_and_alphanumeric() {
        let text = sample_code().to_string();
        assert!(text.starts_with(CODE_PREFIX) && text.len() < 150, "{text}");
        assert!(text.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit()), "{text}");
        assert_eq!(text.parse(), Ok(sample_code()));
    }

    #[test]
    fn code_is_extracted_from_surrounding_text() {
        let text = sample_code().to_string();
        let (first, rest) = text.split_at(76);
        for message in [
            format!("\"{text}\"\r\n"),
            format!("Hi Bob, join my Image Cloud with this: {text}. See you, Alice"),
            format!("> {first}\r\n> {rest}\r\n>\r\n> Alice"),
            format!("{first}=\r\n{rest}\r\n"),
            format!("{}\u{200b}{rest}and more", first.to_uppercase()),
            format!("imagecloud imagecloud{text}"),
        ] {
            assert_eq!(message.parse(), Ok(sample_code()), "{message}");
        }
    }

    #[test]
    fn incomplete_code_is_distinguished_from_missing_code() {
        let text = sample_code().to_string();
        for end in CODE_PREFIX.len()..text.len() {
            assert_eq!(text[..end].parse::<InvitationCode>(), Err(ParseInvitationError::Incomplete), "{end}");
            let with_trailing_text = format!("{} and so on{}", &text[..end], " and on".repeat(30));
            assert_eq!(with_trailing_text.parse::<InvitationCode>(), Err(ParseInvitationError::Incomplete), "{end}");
        }
        let malicious = InvitationCode { name: "bob\u{1b}[2J".to_owned(), ..sample_code() }.to_string();
        assert_eq!(malicious.parse::<InvitationCode>(), Err(ParseInvitationError::Incomplete));
        let corrupted = format!("{CODE_PREFIX}{}", text[CODE_PREFIX.len()..].replace('a', "b"));
        assert_eq!(corrupted.parse::<InvitationCode>(), Err(ParseInvitationError::Incomplete));
        for other in ["", "hello", "imageclou", "Bob!\n"] {
            assert_eq!(other.parse::<InvitationCode>(), Err(ParseInvitationError::Missing), "{other}");
        }
    }

    #[test]
    fn node_list_is_truncated_for_large_clusters() {
        let nodes: Vec<HostAndPort> =
            (1..=31).map(|node| format!("node-{node}.example:8001").parse().unwrap()).collect();
        let large = InvitationCode { nodes: nodes.clone(), ..sample_code() };
        let parsed: InvitationCode = large.to_string().parse().unwrap();
        assert_eq!(parsed.nodes, nodes[..MAX_NODES]);
    }
}
