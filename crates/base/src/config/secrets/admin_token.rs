//! The admin token: a bearer token that authorizes cluster administration.

use std::fmt;
use std::path::Path;

use super::SecretsError;
use super::files::{self, SecretDirectory};

/// File name of the admin token.
pub const ADMIN_TOKEN_FILE: &str = "admin.token";
const TOKEN_HEX_LEN: usize = 64;

/// The first digits of every token that replaces another. This mark is part of the token, rather than a separate file,
/// so that it is preserved when the token is copied to another computer.
const REPLACEMENT_PREFIX: &str = "00000001";

/// An admin token. Redacted in `Debug` output.
#[derive(Clone)]
pub struct AdminToken(String);

impl fmt::Debug for AdminToken {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("AdminToken(secret)")
    }
}

impl AdminToken {
    /// Generates a random token.
    ///
    /// # Errors
    /// Fails if the system RNG is unavailable.
    pub fn generate() -> Result<AdminToken, SecretsError> {
        let bytes: [u8; TOKEN_HEX_LEN / 2] = files::random_bytes()?;
        Ok(AdminToken(files::encode_hex(&bytes)))
    }

    /// Replaces the token in a secrets directory with a new one.
    ///
    /// # Errors
    /// Fails if the directory has no token, or on an I/O error.
    pub fn renew(directory: &Path) -> Result<(), SecretsError> {
        let directory = SecretDirectory::open(directory)?;
        // A running node writes the file too, when it follows another member.
        let _lock = directory.lock()?;
        // Fail if there is no token to replace.
        directory.existing_path(ADMIN_TOKEN_FILE)?;
        let mut token = AdminToken::generate()?;
        token.0.replace_range(..REPLACEMENT_PREFIX.len(), REPLACEMENT_PREFIX);
        token.store(&directory)
    }

    /// Writes the token to a secrets directory as a single line, so that a shell can substitute the file into a header.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn store(&self, directory: &SecretDirectory) -> Result<(), SecretsError> {
        directory.write(ADMIN_TOKEN_FILE, &format!("{}\n", self.0))
    }

    /// Whether [`renew`](Self::renew) created this token, in release 0.5.0 or later.
    ///
    /// A join code, which lets a computer join the cluster, is valid only under the token that issued it. Codes from
    /// earlier releases do not record that token, so they are accepted as long as the token is not a replacement.
    pub fn is_replacement(&self) -> bool {
        self.0.starts_with(REPLACEMENT_PREFIX)
    }

    /// Reads a token from a file with mode 0600.
    ///
    /// # Errors
    /// Fails if the file is missing, too permissive or malformed.
    pub fn read(path: &Path) -> Result<AdminToken, SecretsError> {
        AdminToken::parse(&files::read(path)?).ok_or_else(|| SecretsError::NotAToken { path: path.to_owned() })
    }

    /// Returns the token in `text`, which must be one line of 64 hexadecimal digits.
    pub fn parse(text: &str) -> Option<AdminToken> {
        let digits = text.trim();
        let is_valid = digits.len() == TOKEN_HEX_LEN && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_valid.then(|| AdminToken(digits.to_owned()))
    }

    /// Derives the read-only token used by monitoring clients such as Prometheus. It needs no storage, and renewing the
    /// admin token invalidates it.
    #[must_use]
    pub fn to_read_only(&self) -> AdminToken {
        let derived = blake3::derive_key("image-cloud 2026 look-only token v1", self.0.as_bytes());
        AdminToken(files::encode_hex(&derived))
    }

    /// Returns the value for an `Authorization: Bearer` header.
    pub fn secret(&self) -> &str {
        &self.0
    }

    /// Returns whether `candidate` equals this token. Compares BLAKE3 hashes, whose equality is constant-time, to avoid
    /// a timing side channel.
    pub fn matches(&self, candidate: &str) -> bool {
        blake3::hash(candidate.as_bytes()) == blake3::hash(self.0.as_bytes())
    }
}
