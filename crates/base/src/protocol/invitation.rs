//! Invitation codes. An administrator sends a code to a new user; it contains the user name, the invitation secret, the
//! node addresses and the CA fingerprint.
//!
//! Codes are sent by email and chat, so each is a single lowercase alphanumeric word that those clients neither rewrite
//! nor turn into a link. A length prefix and a checksum let the parser extract a code from surrounding text, rejoin it
//! after line wrapping, and detect truncation.

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use data_encoding::BASE32_NOPAD;
use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::protocol::address::Address;
use crate::protocol::codec;
use crate::protocol::user::{Date, check_name};

/// The prefix of every invitation code.
pub const BEGINNING: &str = "imagecloud";

/// Maximum number of addresses in a code. The client discovers the remaining nodes after joining.
const MOST_NODES: usize = 6;

/// Length of an invitation secret, in bytes.
pub const SECRET_BYTES: usize = 24;

/// Header length: a two-byte payload length and the checksum.
const HEAD_BYTES: usize = 2 + CHECKSUM_BYTES;
const CHECKSUM_BYTES: usize = 4;

/// An invitation for one user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InvitationLine {
    /// The only user name that this invitation can register.
    pub name: String,
    pub secret: [u8; SECRET_BYTES],
    /// Expiry time.
    pub until: Date,
    /// Fingerprint of the CA that signs the node certificates.
    pub authority: Fingerprint,
    /// The nodes' TLS addresses, in order of preference.
    pub nodes: Vec<Address>,
}

/// The first half of a certificate's BLAKE3 hash. Forging a matching certificate is infeasible.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fingerprint([u8; 16]);

impl Fingerprint {
    pub fn of(certificate: &CertificateDer<'_>) -> Fingerprint {
        Fingerprint(*blake3::hash(certificate).as_bytes().first_chunk().expect("a hash has 32 bytes"))
    }
}

/// Encodes an invitation secret in the form presented to a node.
pub fn secret_text(secret: &[u8; SECRET_BYTES]) -> String {
    BASE64_STANDARD.encode(secret)
}

/// The payload formats. Append new variants at the end.
#[derive(Serialize, Deserialize)]
enum Content {
    First(InvitationLine),
}

/// An error parsing an invitation code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum NoInvitation {
    #[error("there is no invitation in it: one begins with \"{BEGINNING}\"; copy the whole line that you got")]
    Missing,
    #[error(
        "a part of the invitation is missing, or was changed on the way: copy the whole line once more, from \"{BEGINNING}\" to its end"
    )]
    Incomplete,
    #[error("the invitation was made by a later release: install that one here, then try again")]
    Newer,
}

impl fmt::Display for InvitationLine {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nodes = self.nodes.iter().take(MOST_NODES).cloned().collect();
        let content =
            codec::encode(&Content::First(InvitationLine { nodes, ..self.clone() })).map_err(|_| fmt::Error)?;
        let length = u16::try_from(content.len()).map_err(|_| fmt::Error)?;
        let bytes = [&length.to_be_bytes()[..], &checksum(&content), &content].concat();
        write!(formatter, "{BEGINNING}{}", BASE32_NOPAD.encode(&bytes).to_ascii_lowercase())
    }
}

impl FromStr for InvitationLine {
    type Err = NoInvitation;

    /// Extracts an invitation code from `text`, ignoring surrounding text and line breaks.
    fn from_str(text: &str) -> Result<Self, NoInvitation> {
        // Strip line breaks, email quote markers and invisible characters. The length prefix determines where the code
        // ends.
        let text: String =
            text.chars().filter(char::is_ascii_alphanumeric).map(|letter| letter.to_ascii_uppercase()).collect();
        let beginning = BEGINNING.to_ascii_uppercase();
        let mut found = Err(NoInvitation::Missing);
        // The prefix may also occur in the surrounding text, so try every match.
        for (place, _) in text.match_indices(&beginning) {
            found = decode(&text[place + beginning.len()..]);
            if found.is_ok() {
                break;
            }
        }
        found
    }
}

/// Decodes the payload at the start of `digits`, ignoring any trailing characters.
fn decode(digits: &str) -> Result<InvitationLine, NoInvitation> {
    let bytes = |count: usize| BASE32_NOPAD.decode(digits.as_bytes().get(..(count * 8).div_ceil(5))?).ok();
    // Eight base32 digits encode exactly five bytes.
    let [high, low, ..] = bytes(5).ok_or(NoInvitation::Incomplete)?[..] else { return Err(NoInvitation::Incomplete) };
    let length = usize::from(u16::from_be_bytes([high, low]));
    let whole = bytes(HEAD_BYTES + length).ok_or(NoInvitation::Incomplete)?;
    let (head, content) = whole.split_at(HEAD_BYTES);
    if head[2..] != checksum(content) {
        return Err(NoInvitation::Incomplete);
    }
    let Content::First(line) = codec::decode(content).map_err(|_| NoInvitation::Newer)?;
    // Codes are untrusted input and the name is printed to the terminal, so validate it.
    if check_name(&line.name).is_err() { Err(NoInvitation::Incomplete) } else { Ok(line) }
}

fn checksum(content: &[u8]) -> [u8; CHECKSUM_BYTES] {
    *blake3::hash(content).as_bytes().first_chunk().expect("a hash has 32 bytes")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line() -> InvitationLine {
        InvitationLine {
            name: "bob".to_owned(),
            secret: [251; SECRET_BYTES],
            until: Date(1_790_000_000_000),
            authority: Fingerprint::of(&CertificateDer::from(vec![7; 400])),
            nodes: (8001..=8003).map(|port| format!("192.168.1.10:{port}").parse().unwrap()).collect(),
        }
    }

    #[test]
    fn a_line_is_one_short_word_of_letters_and_digits() {
        let text = line().to_string();
        assert!(text.starts_with(BEGINNING) && text.len() < 150, "{text}");
        assert!(text.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit()), "{text}");
        assert_eq!(text.parse(), Ok(line()));
    }

    #[test]
    fn a_line_is_found_however_it_was_sent() {
        let text = line().to_string();
        let (first, rest) = text.split_at(76);
        for sent in [
            format!("\"{text}\"\r\n"),
            format!("Hi Bob, join my Image Cloud with this: {text}. See you, Alice"),
            format!("> {first}\r\n> {rest}\r\n>\r\n> Alice"),
            format!("{first}=\r\n{rest}\r\n"),
            format!("{}\u{200b}{rest}and more", first.to_uppercase()),
            format!("imagecloud imagecloud{text}"),
        ] {
            assert_eq!(sent.parse(), Ok(line()), "{sent}");
        }
    }

    #[test]
    fn a_part_and_a_changed_line_are_told_from_no_line() {
        let text = line().to_string();
        for end in BEGINNING.len()..text.len() {
            assert_eq!(text[..end].parse::<InvitationLine>(), Err(NoInvitation::Incomplete), "{end}");
            let with_words = format!("{} and so on{}", &text[..end], " and on".repeat(30));
            assert_eq!(with_words.parse::<InvitationLine>(), Err(NoInvitation::Incomplete), "{end}");
        }
        let misleading = InvitationLine { name: "bob\u{1b}[2J".to_owned(), ..line() }.to_string();
        assert_eq!(misleading.parse::<InvitationLine>(), Err(NoInvitation::Incomplete));
        let changed = format!("{BEGINNING}{}", text[BEGINNING.len()..].replace('a', "b"));
        assert_eq!(changed.parse::<InvitationLine>(), Err(NoInvitation::Incomplete));
        for other in ["", "hello", "imageclou", "Bob!\n"] {
            assert_eq!(other.parse::<InvitationLine>(), Err(NoInvitation::Missing), "{other}");
        }
    }

    #[test]
    fn a_line_has_the_first_addresses_of_a_large_cluster() {
        let nodes: Vec<Address> = (1..=31).map(|node| format!("node-{node}.example:8001").parse().unwrap()).collect();
        let many = InvitationLine { nodes: nodes.clone(), ..line() };
        let read: InvitationLine = many.to_string().parse().unwrap();
        assert_eq!(read.nodes, nodes[..MOST_NODES]);
    }
}
