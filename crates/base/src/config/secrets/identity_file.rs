//! A user's identity file: TOML with a base64-encoded secret, optionally encrypted with a passphrase.
//!
//! Argon2id (RFC 9106) derives an AES-256-GCM key and nonce from the passphrase. The cluster ID, user ID and name are
//! authenticated as associated data. Each file has a new random salt, so keys and nonces are never reused.

use std::fmt;

use argon2::{Algorithm, Argon2, Params, Version};
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use icu_normalizer::ComposingNormalizerBorrowed;
use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use zeroize::{Zeroize, ZeroizeOnDrop, Zeroizing};

use super::{SecretsError, random};
use crate::id::{ClusterId, UserId};

/// Length of a user's secret, in bytes.
pub const SECRET_BYTES: usize = 64;

const FORMAT: u32 = 1;
const SALT_BYTES: usize = 16;

/// Argon2id cost: 64 MiB and three passes, the second recommended option in RFC 9106.
const MEMORY_KIB: u32 = 64 << 10;
const PASSES: u32 = 3;
const LANES: u32 = 1;

/// Upper bounds on a file's Argon2id parameters, so that a tampered file cannot exhaust memory.
const MOST_MEMORY_KIB: u32 = 1 << 20;
const MOST_PASSES: u32 = 32;
const MOST_LANES: u32 = 16;

/// A passphrase. Redacted in `Debug` output and zeroized on drop.
#[derive(Clone, PartialEq, Eq, Zeroize, ZeroizeOnDrop)]
pub struct Passphrase(pub String);

impl Passphrase {
    /// Normalizes the passphrase like an RFC 8265 `OpaqueString`: applies NFC and maps non-ASCII spaces to U+0020.
    /// Keyboards and editors differ in how they encode both.
    fn normalized(&self) -> Zeroizing<String> {
        let spaces = |letter: char| if letter.is_whitespace() && !letter.is_ascii() { ' ' } else { letter };
        let text = Zeroizing::new(self.0.chars().map(spaces).collect::<String>());
        Zeroizing::new(ComposingNormalizerBorrowed::new_nfc().normalize(&text).into_owned())
    }

    /// Returns the passphrase encodings to try, most likely first. Earlier releases did not normalize the passphrase or
    /// strip the byte-order mark from a passphrase file.
    fn forms(&self) -> Vec<Zeroizing<String>> {
        let mut forms =
            vec![self.normalized(), Zeroizing::new(self.0.clone()), Zeroizing::new(format!("\u{feff}{}", self.0))];
        forms.dedup();
        forms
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
pub struct IdentityFile {
    format: u32,
    pub cluster: ClusterId,
    pub user: UserId,
    /// The user name as registered.
    pub name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    secret: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    locked: Option<EncryptedSecret>,
    /// Cluster connection details. Present only in keys exported for another machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub joined: Option<JoinedCluster>,
}

/// Connection details for a remote cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinedCluster {
    pub cluster: ClusterId,
    /// The node URLs.
    pub nodes: Vec<String>,
    /// The cluster's CA certificates, as base64-encoded DER.
    authorities: Vec<String>,
}

impl JoinedCluster {
    pub fn new(cluster: ClusterId, nodes: Vec<String>, authorities: &[CertificateDer<'_>]) -> JoinedCluster {
        let authorities = authorities.iter().map(|authority| BASE64_STANDARD.encode(authority)).collect();
        JoinedCluster { cluster, nodes, authorities }
    }

    pub fn authorities(&self) -> Vec<CertificateDer<'static>> {
        let decoded = self.authorities.iter().filter_map(|text| BASE64_STANDARD.decode(text).ok());
        decoded.map(CertificateDer::from).collect()
    }
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct EncryptedSecret {
    memory_kib: u32,
    passes: u32,
    lanes: u32,
    salt: String,
    sealed: String,
}

impl fmt::Debug for IdentityFile {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "IdentityFile({})", self.name)
    }
}

impl IdentityFile {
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
    ) -> Result<IdentityFile, SecretsError> {
        let mut file = IdentityFile {
            format: FORMAT,
            cluster,
            user,
            name: name.to_owned(),
            secret: None,
            locked: None,
            joined: None,
        };
        match passphrase {
            None => file.secret = Some(BASE64_STANDARD.encode(secret)),
            Some(passphrase) => file.locked = Some(file.lock(secret, passphrase)?),
        }
        Ok(file)
    }

    /// Parses an identity file. Returns `None` if `text` is invalid.
    pub fn parse(text: &str) -> Option<IdentityFile> {
        let file: IdentityFile = toml::from_str(text).ok()?;
        (file.format == FORMAT && file.secret.is_some() != file.locked.is_some()).then_some(file)
    }

    pub fn text(&self) -> String {
        toml::to_string(self).expect("texts and numbers below 2^63 are TOML")
    }

    /// Returns whether the secret is encrypted with a passphrase.
    pub fn is_locked(&self) -> bool {
        self.locked.is_some()
    }

    /// Returns the secret. Requires a passphrase if [`is_locked`](IdentityFile::is_locked) is true.
    ///
    /// # Errors
    /// Fails if the passphrase is missing or wrong, or if the file was modified.
    pub fn secret(&self, passphrase: Option<&Passphrase>) -> Result<Zeroizing<[u8; SECRET_BYTES]>, SecretsError> {
        let wrong = || SecretsError::WrongPassphrase { name: self.name.clone() };
        let bytes = match (&self.secret, &self.locked) {
            (_, Some(locked)) => {
                let needed = || SecretsError::NeedsPassphrase { name: self.name.clone() };
                let forms = passphrase.ok_or_else(needed)?.forms();
                Zeroizing::new(forms.iter().find_map(|form| self.unlock(locked, form)).ok_or_else(wrong)?)
            }
            (Some(secret), None) => Zeroizing::new(BASE64_STANDARD.decode(secret).map_err(|_| wrong())?),
            (None, None) => return Err(wrong()),
        };
        Ok(Zeroizing::new(bytes.as_slice().try_into().map_err(|_| wrong())?))
    }

    fn lock(&self, secret: &[u8; SECRET_BYTES], passphrase: &Passphrase) -> Result<EncryptedSecret, SecretsError> {
        let salt: [u8; SALT_BYTES] = random()?;
        let locked = EncryptedSecret {
            memory_kib: MEMORY_KIB,
            passes: PASSES,
            lanes: LANES,
            salt: BASE64_STANDARD.encode(salt),
            sealed: String::new(),
        };
        let (key, nonce) = locked.key(&passphrase.normalized()).ok_or(SecretsError::NoRandomness)?;
        let mut sealed = secret.to_vec();
        key.seal_in_place_append_tag(nonce, Aad::from(self.associated()), &mut sealed)
            .expect("AES-GCM seals anything shorter than 64 GiB");
        Ok(EncryptedSecret { sealed: BASE64_STANDARD.encode(sealed), ..locked })
    }

    fn unlock(&self, locked: &EncryptedSecret, passphrase: &str) -> Option<Vec<u8>> {
        let (key, nonce) = locked.key(passphrase)?;
        let mut sealed = BASE64_STANDARD.decode(&locked.sealed).ok()?;
        let length = key.open_in_place(nonce, Aad::from(self.associated()), &mut sealed).ok()?.len();
        sealed.truncate(length);
        Some(sealed)
    }

    fn associated(&self) -> Vec<u8> {
        [&b"image-cloud identity v1"[..], &self.cluster.0, &self.user.0, self.name.as_bytes()].concat()
    }
}

impl EncryptedSecret {
    /// Derives the key and nonce. Returns `None` if the parameters are invalid or exceed the limits.
    fn key(&self, passphrase: &str) -> Option<(LessSafeKey, Nonce)> {
        if self.memory_kib > MOST_MEMORY_KIB || self.passes > MOST_PASSES || self.lanes > MOST_LANES {
            return None;
        }
        let salt = BASE64_STANDARD.decode(&self.salt).ok()?;
        let mut output = Zeroizing::new([0; 32 + NONCE_LEN]);
        let parameters = Params::new(self.memory_kib, self.passes, self.lanes, Some(output.len())).ok()?;
        let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, parameters);
        argon2.hash_password_into(passphrase.as_bytes(), &salt, output.as_mut_slice()).ok()?;
        let (key, nonce) = output.split_at(32);
        let key = UnboundKey::new(&AES_256_GCM, key).ok()?;
        Some((LessSafeKey::new(key), Nonce::try_assume_unique_for_key(nonce).ok()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: [u8; SECRET_BYTES] = [9; SECRET_BYTES];

    fn file(passphrase: Option<&str>) -> IdentityFile {
        let passphrase = passphrase.map(|text| Passphrase(text.to_owned()));
        IdentityFile::new(ClusterId([1; 32]), UserId([2; 32]), "alice", &SECRET, passphrase.as_ref()).unwrap()
    }

    #[test]
    fn keys_round_trip_through_their_text_and_are_not_printed() {
        let back = IdentityFile::parse(&file(None).text()).unwrap();
        assert_eq!(*back.secret(None).unwrap(), SECRET);
        let nodes = vec!["https://192.168.1.10:8001".to_owned()];
        let joined = JoinedCluster::new(back.cluster, nodes, &[CertificateDer::from(vec![7; 400])]);
        for passphrase in [None, Some("correct horse")] {
            let copy = IdentityFile { joined: Some(joined.clone()), ..file(passphrase) };
            assert_eq!(IdentityFile::parse(&copy.text()).unwrap().joined, copy.joined);
        }
        assert_eq!(format!("{back:?}"), "IdentityFile(alice)");
        for wrong in ["", "format = 1", &file(None).text().replace("format = 1", "format = 2")] {
            assert!(IdentityFile::parse(wrong).is_none(), "{wrong}");
        }
    }

    /// Keyboards encode accents and spaces differently. Earlier releases used the passphrase without normalization, and
    /// those files must still decrypt.
    #[test]
    fn a_passphrase_works_however_its_accents_and_spaces_are_encoded() {
        let (composed, decomposed) = ("Cr\u{e8}me br\u{fb}l\u{e9}e", "Cre\u{300}me\u{a0}bru\u{302}le\u{301}e");
        let opens = |file: &IdentityFile, text: &str| file.secret(Some(&Passphrase(text.into()))).is_ok();
        let new = file(Some(decomposed));
        assert!(opens(&new, composed) && opens(&new, decomposed) && !opens(&new, "Creme brulee"));
        for before in [decomposed, "\u{feff}Cre\u{300}me\u{a0}bru\u{302}le\u{301}e"] {
            let mut old = file(Some("another"));
            let mut locked = old.locked.take().unwrap();
            let (key, nonce) = locked.key(before).unwrap();
            let mut sealed = SECRET.to_vec();
            key.seal_in_place_append_tag(nonce, Aad::from(old.associated()), &mut sealed).unwrap();
            locked.sealed = BASE64_STANDARD.encode(sealed);
            old.locked = Some(locked);
            assert!(opens(&old, decomposed) && !opens(&old, "another"), "{before:?}");
        }
    }

    #[test]
    fn encrypted_keys_need_the_right_passphrase_and_an_unaltered_file() {
        let locked = IdentityFile::parse(&file(Some("correct horse")).text()).unwrap();
        let right = Passphrase("correct horse".into());
        assert!(locked.is_locked() && !locked.text().contains(&BASE64_STANDARD.encode(SECRET)));
        assert_eq!(*locked.secret(Some(&right)).unwrap(), SECRET);
        assert!(matches!(locked.secret(None), Err(SecretsError::NeedsPassphrase { .. })));
        let wrong = Passphrase("correct hors".into());
        assert!(matches!(locked.secret(Some(&wrong)), Err(SecretsError::WrongPassphrase { .. })));
        let renamed = IdentityFile { name: "mallory".into(), ..locked.clone() };
        assert!(matches!(renamed.secret(Some(&right)), Err(SecretsError::WrongPassphrase { .. })));
        let mut greedy = locked;
        greedy.locked.as_mut().unwrap().memory_kib = u32::MAX;
        assert!(matches!(greedy.secret(Some(&right)), Err(SecretsError::WrongPassphrase { .. })));
    }
}
