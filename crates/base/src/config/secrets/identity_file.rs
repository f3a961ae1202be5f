//! A user's identity file: TOML with a base64-encoded secret, optionally encrypted with a passphrase.
//!
//! Argon2id (RFC 9106) derives an AES-256-GCM key and nonce from the passphrase. The cluster ID, user ID and name are
//! authenticated as associated data. Each file has a new random salt, so keys and nonces are never reused.

use std::fmt;

use argon2::{Algorithm, Argon2, Params, Version};
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_protocol::id::{ClusterId, UserId};
use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use unicode_normalization::UnicodeNormalization;
use zeroize::{Zeroize, ZeroizeOnDrop, Zeroizing};

use super::{SecretsError, random_bytes};

/// Length of a user's secret, in bytes.
pub const SECRET_BYTES: usize = 64;

const FORMAT_VERSION: u32 = 1;
const SALT_BYTES: usize = 16;
const AES_KEY_BYTES: usize = 32;

/// Argon2id cost: 64 MiB and three passes, the second recommended option in RFC 9106. This crate's tests derive
/// dozens of keys and use less memory; those of the key store use the real cost.
const MEMORY_KIB: u32 = if cfg!(test) { 64 } else { 64 << 10 };
const PASSES: u32 = 3;
const LANES: u32 = 1;

/// Upper bounds on a file's Argon2id parameters, so that a tampered file cannot exhaust memory.
const MAX_MEMORY_KIB: u32 = 1 << 20;
const MAX_PASSES: u32 = 32;
const MAX_LANES: u32 = 16;

/// A passphrase. Redacted in `Debug` output and zeroized on drop.
#[derive(Clone, PartialEq, Eq, Zeroize, ZeroizeOnDrop)]
pub struct Passphrase(pub String);

impl Passphrase {
    /// Normalizes the passphrase like an RFC 8265 `OpaqueString`: applies NFC and maps non-ASCII spaces to U+0020.
    /// Keyboards and editors differ in how they encode both.
    fn normalized(&self) -> Zeroizing<String> {
        let normalize_space = |ch: char| if ch.is_whitespace() && !ch.is_ascii() { ' ' } else { ch };
        // NFC at most triples the length. Growing the buffer would leave copies that are not wiped.
        let mut text = Zeroizing::new(String::with_capacity(3 * self.0.len()));
        text.extend(self.0.chars().map(normalize_space).nfc());
        text
    }

    /// Returns the passphrase encodings to try, most likely first. Earlier releases did not normalize the passphrase or
    /// strip the byte-order mark from a passphrase file.
    fn candidates(&self) -> Vec<Zeroizing<String>> {
        let verbatim = Zeroizing::new(self.0.clone());
        let with_byte_order_mark = Zeroizing::new(format!("\u{feff}{}", self.0));
        let mut candidates = vec![self.normalized(), verbatim, with_byte_order_mark];
        candidates.dedup();
        candidates
    }
}

impl fmt::Debug for Passphrase {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Passphrase(…)")
    }
}

/// The contents of a user's key file for one cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UserIdentityFile {
    format: u32,
    pub cluster: ClusterId,
    pub user: UserId,
    /// The user name as registered.
    pub name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    secret: Option<String>,
    /// The secret under a passphrase. Exactly one of `secret` and `encrypted` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "locked")]
    encrypted: Option<PassphraseEncryptedSecret>,
    /// Cluster connection details. Present only in keys exported for another machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub joined: Option<ClusterConnectionDetails>,
}

/// Connection details for a remote cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterConnectionDetails {
    pub cluster: ClusterId,
    /// The node URLs.
    pub nodes: Vec<String>,
    /// The cluster's CA certificates, as base64-encoded DER.
    authorities: Vec<String>,
}

impl ClusterConnectionDetails {
    pub fn new(cluster: ClusterId, nodes: Vec<String>, authorities: &[CertificateDer<'_>]) -> ClusterConnectionDetails {
        let authorities = authorities.iter().map(|authority| BASE64_STANDARD.encode(authority)).collect();
        ClusterConnectionDetails { cluster, nodes, authorities }
    }

    pub fn authorities(&self) -> Vec<CertificateDer<'static>> {
        let decoded = self.authorities.iter().filter_map(|text| BASE64_STANDARD.decode(text).ok());
        decoded.map(CertificateDer::from).collect()
    }
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct PassphraseEncryptedSecret {
    memory_kib: u32,
    passes: u32,
    lanes: u32,
    salt: String,
    /// The ciphertext and its authentication tag, in base64.
    sealed: String,
}

impl fmt::Debug for UserIdentityFile {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "IdentityFile({})", self.name)
    }
}

impl UserIdentityFile {
    /// Creates an identity file, encrypting the secret if a passphrase is given.
    ///
    /// # Errors
    /// Fails if the system RNG is unavailable or key derivation runs out of memory.
    pub fn new(
        cluster: ClusterId,
        user: UserId,
        name: &str,
        secret: &[u8; SECRET_BYTES],
        passphrase: Option<&Passphrase>,
    ) -> Result<UserIdentityFile, SecretsError> {
        let mut file = UserIdentityFile {
            format: FORMAT_VERSION,
            cluster,
            user,
            name: name.to_owned(),
            secret: None,
            encrypted: None,
            joined: None,
        };
        match passphrase {
            None => file.secret = Some(BASE64_STANDARD.encode(secret)),
            Some(passphrase) => file.encrypted = Some(file.encrypt(secret, passphrase)?),
        }
        Ok(file)
    }

    /// Parses an identity file. Returns `None` if `text` is invalid.
    pub fn parse(text: &str) -> Option<UserIdentityFile> {
        let file: UserIdentityFile = toml::from_str(text).ok()?;
        let has_exactly_one_secret = file.secret.is_some() != file.encrypted.is_some();
        if file.format == FORMAT_VERSION && has_exactly_one_secret { Some(file) } else { None }
    }

    pub fn text(&self) -> String {
        toml::to_string(self).expect("strings and integers below 2^63 serialize to TOML")
    }

    /// Returns whether the secret is encrypted with a passphrase.
    pub fn is_encrypted(&self) -> bool {
        self.encrypted.is_some()
    }

    /// Returns the secret. Requires a passphrase if [`is_encrypted`](UserIdentityFile::is_encrypted) is true.
    ///
    /// # Errors
    /// Fails if the passphrase is missing or wrong, or if the file was modified.
    pub fn secret(&self, passphrase: Option<&Passphrase>) -> Result<Zeroizing<[u8; SECRET_BYTES]>, SecretsError> {
        let plaintext = if let Some(encrypted) = &self.encrypted {
            let Some(passphrase) = passphrase else {
                return Err(SecretsError::NeedsPassphrase { name: self.name.clone() });
            };
            passphrase.candidates().iter().find_map(|candidate| self.decrypt(encrypted, candidate))
        } else {
            self.secret.as_ref().and_then(|encoded| BASE64_STANDARD.decode(encoded).ok())
        };

        // This error also covers a modified file.
        let wrong_passphrase = || SecretsError::WrongPassphrase { name: self.name.clone() };
        let bytes = Zeroizing::new(plaintext.ok_or_else(wrong_passphrase)?);
        bytes.as_slice().try_into().map(Zeroizing::new).map_err(|_| wrong_passphrase())
    }

    fn encrypt(
        &self,
        secret: &[u8; SECRET_BYTES],
        passphrase: &Passphrase,
    ) -> Result<PassphraseEncryptedSecret, SecretsError> {
        let salt: [u8; SALT_BYTES] = random_bytes()?;
        let parameters = PassphraseEncryptedSecret {
            memory_kib: MEMORY_KIB,
            passes: PASSES,
            lanes: LANES,
            salt: BASE64_STANDARD.encode(salt),
            // Filled in below, because the key is derived from the other fields.
            sealed: String::new(),
        };
        // These parameters are valid, so derivation fails only if memory runs out. `SecretsError` has no variant for
        // that, so it is reported as `NoRandomness`.
        let (key, nonce) = parameters.derive_key(&passphrase.normalized()).ok_or(SecretsError::NoRandomness)?;
        let mut sealed = secret.to_vec();
        key.seal_in_place_append_tag(nonce, Aad::from(self.associated_data()), &mut sealed)
            .expect("secret is below the 64 GiB AES-GCM limit");
        Ok(PassphraseEncryptedSecret { sealed: BASE64_STANDARD.encode(sealed), ..parameters })
    }

    fn decrypt(&self, encrypted: &PassphraseEncryptedSecret, passphrase: &str) -> Option<Vec<u8>> {
        let (key, nonce) = encrypted.derive_key(passphrase)?;
        let mut buffer = BASE64_STANDARD.decode(&encrypted.sealed).ok()?;
        let plaintext_len = key.open_in_place(nonce, Aad::from(self.associated_data()), &mut buffer).ok()?.len();
        buffer.truncate(plaintext_len);
        Some(buffer)
    }

    fn associated_data(&self) -> Vec<u8> {
        [&b"image-cloud identity v1"[..], &self.cluster.0, &self.user.0, self.name.as_bytes()].concat()
    }
}

impl PassphraseEncryptedSecret {
    /// Derives the key and nonce. Returns `None` if the parameters are invalid or exceed the limits.
    fn derive_key(&self, passphrase: &str) -> Option<(LessSafeKey, Nonce)> {
        if self.memory_kib > MAX_MEMORY_KIB || self.passes > MAX_PASSES || self.lanes > MAX_LANES {
            return None;
        }
        let salt = BASE64_STANDARD.decode(&self.salt).ok()?;
        let mut output = Zeroizing::new([0; AES_KEY_BYTES + NONCE_LEN]);
        let parameters = Params::new(self.memory_kib, self.passes, self.lanes, Some(output.len())).ok()?;
        let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, parameters);
        argon2.hash_password_into(passphrase.as_bytes(), &salt, output.as_mut_slice()).ok()?;
        let (key, nonce) = output.split_at(AES_KEY_BYTES);
        let key = UnboundKey::new(&AES_256_GCM, key).ok()?;
        Some((LessSafeKey::new(key), Nonce::try_assume_unique_for_key(nonce).ok()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: [u8; SECRET_BYTES] = [9; SECRET_BYTES];

    fn identity_file(passphrase: Option<&str>) -> UserIdentityFile {
        let passphrase = passphrase.map(|text| Passphrase(text.to_owned()));
        UserIdentityFile::new(ClusterId([1; 32]), UserId([2; 32]), "alice", &SECRET, passphrase.as_ref()).unwrap()
    }

    #[test]
    fn identity_file_round_trips_and_redacts_secret() {
        let parsed = UserIdentityFile::parse(&identity_file(None).text()).unwrap();
        assert_eq!(*parsed.secret(None).unwrap(), SECRET);
        let nodes = vec!["https://192.168.1.10:8001".to_owned()];
        let joined = ClusterConnectionDetails::new(parsed.cluster, nodes, &[CertificateDer::from(vec![7; 400])]);
        for passphrase in [None, Some("correct horse")] {
            let exported = UserIdentityFile { joined: Some(joined.clone()), ..identity_file(passphrase) };
            assert_eq!(UserIdentityFile::parse(&exported.text()).unwrap().joined, exported.joined);
        }
        assert_eq!(format!("{parsed:?}"), "IdentityFile(alice)");
        for invalid in ["", "format = 1", &identity_file(None).text().replace("format = 1", "format = 2")] {
            assert!(UserIdentityFile::parse(invalid).is_none(), "{invalid}");
        }
    }

    /// Keyboards encode accents and spaces differently. Earlier releases used the passphrase without normalization, and
    /// those files must still decrypt.
    #[test]
    fn passphrase_is_unicode_normalized() {
        let (composed, decomposed) = ("Cr\u{e8}me br\u{fb}l\u{e9}e", "Cre\u{300}me\u{a0}bru\u{302}le\u{301}e");
        let can_decrypt = |file: &UserIdentityFile, text: &str| file.secret(Some(&Passphrase(text.into()))).is_ok();
        let current = identity_file(Some(decomposed));
        assert!(
            can_decrypt(&current, composed)
                && can_decrypt(&current, decomposed)
                && !can_decrypt(&current, "Creme brulee")
        );
        for legacy_form in [decomposed, "\u{feff}Cre\u{300}me\u{a0}bru\u{302}le\u{301}e"] {
            let mut legacy = identity_file(Some("another"));
            let mut encrypted = legacy.encrypted.take().unwrap();
            let (key, nonce) = encrypted.derive_key(legacy_form).unwrap();
            let mut sealed = SECRET.to_vec();
            key.seal_in_place_append_tag(nonce, Aad::from(legacy.associated_data()), &mut sealed).unwrap();
            encrypted.sealed = BASE64_STANDARD.encode(sealed);
            legacy.encrypted = Some(encrypted);
            assert!(can_decrypt(&legacy, decomposed) && !can_decrypt(&legacy, "another"), "{legacy_form:?}");
        }
    }

    #[test]
    fn decryption_rejects_wrong_passphrase_and_tampering() {
        let encrypted = UserIdentityFile::parse(&identity_file(Some("correct horse")).text()).unwrap();
        let correct = Passphrase("correct horse".into());
        assert!(encrypted.is_encrypted() && !encrypted.text().contains(&BASE64_STANDARD.encode(SECRET)));
        assert_eq!(*encrypted.secret(Some(&correct)).unwrap(), SECRET);
        assert!(matches!(encrypted.secret(None), Err(SecretsError::NeedsPassphrase { .. })));
        let wrong = Passphrase("correct hors".into());
        assert!(matches!(encrypted.secret(Some(&wrong)), Err(SecretsError::WrongPassphrase { .. })));
        let renamed = UserIdentityFile { name: "mallory".into(), ..encrypted.clone() };
        assert!(matches!(renamed.secret(Some(&correct)), Err(SecretsError::WrongPassphrase { .. })));
        let mut oversized = encrypted;
        oversized.encrypted.as_mut().unwrap().memory_kib = u32::MAX;
        assert!(matches!(oversized.secret(Some(&correct)), Err(SecretsError::WrongPassphrase { .. })));
    }
}
