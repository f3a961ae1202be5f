//! Small private JSON files, and the logging of their failures.

use std::path::Path;
use std::{fs, io};

use image_cloud_base::config::secrets::{SecretDirectory, SecretsError};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Reads a record, or returns `None` if it does not exist.
pub(super) fn read<T: DeserializeOwned>(directory: &Path, name: &str) -> Result<Option<T>, SecretsError> {
    let path = directory.join(name);
    let bytes = match fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(SecretsError::Unusable { path, source }),
    };
    // The parser's error is discarded, because it may quote a secret.
    let Ok(record) = serde_json::from_slice(&bytes) else {
        let source = io::Error::other("the file is damaged; hint: delete it");
        return Err(SecretsError::Unusable { path, source });
    };
    Ok(Some(record))
}

/// Replaces a record durably, and creates its directory if needed.
pub(super) fn write(directory: &Path, name: &str, record: &impl Serialize) -> Result<(), SecretsError> {
    let text = serde_json::to_string(record).expect("integers and hex strings serialize to JSON");
    SecretDirectory::create(directory)?.write(name, &format!("{text}\n"))
}

/// Logs the failure of a repeated operation only when it changes.
#[derive(Debug, Default)]
pub(super) struct FailureLog {
    last_message: Option<String>,
}

impl FailureLog {
    /// Returns the operation's result, if it has succeeded.
    pub fn check<T>(&mut self, context: &str, result: Result<T, SecretsError>) -> Option<T> {
        let message = result.as_ref().err().map(ToString::to_string);
        if let Some(text) = &message
            && message != self.last_message
        {
            log::warn!("{context}: {text}");
        }
        self.last_message = message;
        result.ok()
    }
}
