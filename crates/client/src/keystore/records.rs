//! Reads the key store's records. A record that exists but cannot be parsed is an error, so it is never overwritten.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use image_cloud_base::config::secrets::SecretsError;

/// The records of a directory. Revocation works with the readable ones, and reports the error afterwards.
#[derive(Debug)]
#[non_exhaustive]
pub struct Records<T> {
    pub readable: Vec<T>,
    /// Why the first unreadable record cannot be read.
    pub error: Option<SecretsError>,
}

impl<T> Records<T> {
    /// Returns the records, unless one is unreadable.
    pub fn all(self) -> Result<Vec<T>, SecretsError> {
        self.error.map_or(Ok(self.readable), Err)
    }
}

impl<T> FromIterator<Result<Option<T>, SecretsError>> for Records<T> {
    fn from_iter<I: IntoIterator<Item = Result<Option<T>, SecretsError>>>(results: I) -> Records<T> {
        let mut records = Records { readable: Vec::new(), error: None };
        for result in results {
            match result {
                Ok(record) => records.readable.extend(record),
                Err(error) => _ = records.error.get_or_insert(error),
            }
        }
        records
    }
}

/// Reads a record of any size. Returns `None` if there is none. `kind` names it in errors.
pub(crate) fn read_record<T>(
    path: &Path,
    kind: &str,
    parse: impl FnOnce(&str) -> Option<T>,
) -> Result<Option<T>, SecretsError> {
    match fs::read(path) {
        Ok(bytes) => str::from_utf8(&bytes).ok().and_then(parse).map(Some).ok_or_else(|| damaged(path, kind)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(source) => Err(SecretsError::Unusable { path: path.to_owned(), source }),
    }
}

pub(super) fn damaged(path: &Path, kind: &str) -> SecretsError {
    let message = format!(
        "this {kind} is damaged; hint: restore the file from a backup, or move it out of the key directory to continue \
         without it"
    );
    SecretsError::Unusable { path: path.to_owned(), source: io::Error::new(ErrorKind::InvalidData, message) }
}

/// Whether a file name consists of `digits` hexadecimal digits, unlike temporary files and those of other programs.
pub(crate) fn is_hex_name(name: &str, digits: usize) -> bool {
    name.len() == digits && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}
