//! The admin token: a bearer token that authorizes cluster administration.

use std::fmt;
use std::path::Path;

use super::SecretsError;
use super::files::{self, SecretDirectory};

/// File name of the admin token.
pub const ADMIN_TOKEN_FILE: &str = "admin.token";
const DIGITS: usize = 64;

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
    pub fn fresh() -> Result<AdminToken, SecretsError> {
        Ok(AdminToken(files::hex(&files::random::<{ DIGITS / 2 }>()?)))
    }

    /// Replaces the token in a secrets directory with a new one.
    ///
    /// # Errors
    /// Fails if the directory has no token, or on an I/O error.
    pub fn renew(directory: &Path) -> Result<(), SecretsError> {
        let directory = SecretDirectory::open(directory)?;
        directory.existing(ADMIN_TOKEN_FILE)?;
        directory.write(ADMIN_TOKEN_FILE, &AdminToken::fresh()?.line())
    }

    /// Reads a token from a file with mode 0600.
    ///
    /// # Errors
    /// Fails if the file is missing, too permissive or malformed.
    pub fn read(path: &Path) -> Result<AdminToken, SecretsError> {
        parse(&files::read(path)?).ok_or_else(|| SecretsError::NotAToken { path: path.to_owned() })
    }

    /// Derives the read-only token used by monitoring clients such as Prometheus. It needs no storage, and renewing the
    /// admin token invalidates it.
    #[must_use]
    pub fn for_looking(&self) -> AdminToken {
        AdminToken(files::hex(&blake3::derive_key("image-cloud 2026 look-only token v1", self.0.as_bytes())))
    }

    /// Returns the value for an `Authorization: Bearer` header.
    pub fn secret(&self) -> &str {
        &self.0
    }

    /// Returns whether `shown` equals this token. Compares BLAKE3 hashes, whose equality is constant-time, to avoid a
    /// timing side channel.
    pub fn is(&self, shown: &str) -> bool {
        blake3::hash(shown.as_bytes()) == blake3::hash(self.0.as_bytes())
    }

    /// Formats the token as a single line, so that a shell can substitute the file into a header.
    pub(super) fn line(&self) -> String {
        format!("{}\n", self.0)
    }
}

fn parse(text: &str) -> Option<AdminToken> {
    let digits = text.trim();
    let is_token = digits.len() == DIGITS && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_token.then(|| AdminToken(digits.to_owned()))
}
