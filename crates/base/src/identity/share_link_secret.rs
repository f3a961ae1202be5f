//! A share link's secret and the values derived from it. `http/share_page/link.js` implements the same derivation in
//! the browser.

use aws_lc_rs::hkdf::{HKDF_SHA256, KeyType, Salt};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use image_cloud_protocol::id::UserId;
use image_cloud_protocol::share_links::{LIST_PURPOSE, TOKEN_PURPOSE, link_id};
use zeroize::ZeroizeOnDrop;

use super::blob_key::BlobKey;

/// The secret in a share link's URL fragment.
#[derive(Clone, PartialEq, Eq, ZeroizeOnDrop)]
pub struct ShareLinkSecret(pub [u8; 16]);

struct HkdfOutputLength;

impl KeyType for HkdfOutputLength {
    fn len(&self) -> usize {
        32
    }
}

impl ShareLinkSecret {
    fn derive(&self, purpose: &str) -> [u8; 32] {
        let mut key = [0; 32];
        let pseudorandom_key = Salt::new(HKDF_SHA256, &[]).extract(&self.0);
        let info = [purpose.as_bytes()];
        let result = pseudorandom_key.expand(&info, HkdfOutputLength).and_then(|output| output.fill(&mut key));
        result.expect("32 bytes are within HKDF's 8,160-byte output limit");
        key
    }

    /// Derives the bearer token that identifies the link to a node.
    pub fn token(&self) -> [u8; 32] {
        self.derive(TOKEN_PURPOSE)
    }

    /// Derives the ID under which the cluster stores the link. It is a [`UserId`], so that permissions and audit
    /// entries can treat a link like a user.
    pub fn id(&self) -> UserId {
        link_id(&self.token())
    }

    /// Derives the key that encrypts the link's image list.
    pub fn list_key(&self) -> BlobKey {
        BlobKey(self.derive(LIST_PURPOSE))
    }

    /// Encodes the secret for the URL fragment.
    pub fn encode(&self) -> String {
        BASE64_URL_SAFE_NO_PAD.encode(self.0)
    }

    /// Parses a secret from a URL fragment.
    pub fn parse(fragment: &str) -> Option<ShareLinkSecret> {
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(fragment).ok()?;
        bytes.try_into().ok().map(ShareLinkSecret)
    }
}
