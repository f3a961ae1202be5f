//! What members tell each other about the admin token and retired keys. The core `secret_sync` has the rules.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::id::{KeyId, hexadecimal_id};

/// For each cluster key, how often it was retired or its retirement undone. A key with an odd count is retired.
pub type RetirementCounts = BTreeMap<KeyId, u32>;

/// What one node knows about the admin token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenHistory {
    /// The newest token, which is the only one that the node accepts.
    pub token: TokenText,
    /// Orders the tokens. A replacement ranks above the token that it replaces.
    pub rank: u64,
    /// Every token that the node has seen or heard of, including the newest.
    pub known: BTreeSet<TokenDigest>,
}

/// The digits of an admin token. Redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenText(pub String);

impl TokenText {
    pub fn digest(&self) -> TokenDigest {
        let hash = blake3::derive_key("image-cloud 2027 admin token digest v1", self.0.as_bytes());
        TokenDigest(*hash.first_chunk().expect("hash is 32 bytes"))
    }
}

impl fmt::Debug for TokenText {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "TokenText({})", self.digest())
    }
}

hexadecimal_id!(
    /// Identifies an admin token with eight bytes that reveal nothing about the token.
    TokenDigest, 8, "an admin token digest", "^[0-9A-Fa-f]{16}$"
);
