//! The secret of a link, and what follows from it. `http/link_page/script.js` derives the same in a browser.

use aws_lc_rs::hkdf::{HKDF_SHA256, KeyType, Salt};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use zeroize::ZeroizeOnDrop;

use super::blob_key::SecondKey;
use crate::id::UserId;
use crate::protocol::share_links::{LIST_PURPOSE, TOKEN_PURPOSE, link_id};

/// The secret, which stands behind `#` in the link.
#[derive(Clone, PartialEq, Eq, ZeroizeOnDrop)]
pub struct LinkSecret(pub [u8; 16]);

struct Key;

impl KeyType for Key {
    fn len(&self) -> usize {
        32
    }
}

impl LinkSecret {
    fn derive(&self, purpose: &str) -> [u8; 32] {
        let mut key = [0; 32];
        let pseudorandom = Salt::new(HKDF_SHA256, &[]).extract(&self.0);
        let purpose = [purpose.as_bytes()];
        let expanded = pseudorandom.expand(&purpose, Key).and_then(|expanded| expanded.fill(&mut key));
        expanded.expect("HKDF makes up to 8,160 bytes");
        key
    }

    /// What shows a node which link it is.
    pub fn token(&self) -> [u8; 32] {
        self.derive(TOKEN_PURPOSE)
    }

    /// The id by which the cluster knows the link.
    pub fn id(&self) -> UserId {
        link_id(&self.token())
    }

    /// The key of the link's list.
    pub fn list_key(&self) -> SecondKey {
        SecondKey(self.derive(LIST_PURPOSE))
    }

    /// The secret as it stands in the link.
    pub fn text(&self) -> String {
        BASE64_URL_SAFE_NO_PAD.encode(self.0)
    }

    /// Reads a secret as it stands in a link.
    pub fn parse(text: &str) -> Option<LinkSecret> {
        Some(LinkSecret(BASE64_URL_SAFE_NO_PAD.decode(text).ok()?.try_into().ok()?))
    }
}
