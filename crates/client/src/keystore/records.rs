//! Reads the key store's records. A record that exists but cannot be parsed is an error, so it is never overwritten.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use image_cloud_base::config::secrets::SecretsError;

/// The readable records of a directory, and the first error. With both, a command can revoke the permissions in the
/// readable records before it reports a damaged one.
#[derive(Debug)]
pub struct Records<T> {
    pub readable: Vec<T>,
    /// Why the first unreadable record cannot be read.
    pub error: Option<SecretsError>,
}

impl<T> Records<T> {
    /// Returns the records, unless one is unreadable.
    pub(crate) fn all(self) -> Result<Vec<T>, SecretsError> {
        match self.error {
            Some(error) => Err(error),
            None => Ok(self.readable),
        }
    }
}

impl<T> FromIterator<Result<Option<T>, SecretsError>> for Records<T> {
    fn from_iter<I: IntoIterator<Item = Result<Option<T>, SecretsError>>>(results: I) -> Records<T> {
        let mut records = Records { readable: Vec::new(), error: None };
        for result in results {
            match result {
                Ok(Some(record)) => records.readable.push(record),
                Ok(None) => {}
                Err(error) => {
                    if records.error.is_none() {
                        records.error = Some(error);
                    }
                }
            }
        }
        records
    }
}

/// Reads a record of any size. Returns `None` if there is none. `kind` names it in errors.
pub fn read_record<T>(
    path: &Path,
    kind: &str,
    parse: impl FnOnce(&str) -> Option<T>,
) -> Result<Option<T>, SecretsError> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(SecretsError::Unusable { path: path.to_owned(), source }),
    };
    let text = str::from_utf8(&bytes).map_err(|_| damaged(path, kind))?;
    let record = parse(text).ok_or_else(|| damaged(path, kind))?;
    Ok(Some(record))
}

pub fn damaged(path: &Path, kind: &str) -> SecretsError {
    let message = format!(
        "this {kind} is damaged; hint: restore the file from a backup, or move it out of the key directory to continue \
         without it"
    );
    SecretsError::Unusable { path: path.to_owned(), source: io::Error::new(ErrorKind::InvalidData, message) }
}

/// Whether a file name consists of `digits` hexadecimal digits, unlike temporary files and those of other programs.
pub fn is_hex_name(name: &str, digits: usize) -> bool {
    name.len() == digits && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}
