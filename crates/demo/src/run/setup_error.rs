//! Why a run cannot start.

use thiserror::Error;

/// An error that prevents a run from starting. Each variant has its own exit code.
#[derive(Debug, Error)]
pub enum SetupError {
    /// The arguments are invalid.
    #[error("{0}")]
    Usage(String),
    /// No cluster is available.
    #[error("{0}")]
    Unavailable(String),
}

impl SetupError {
    /// Returns the exit code documented in `demo --help`.
    pub const fn exit_code(&self) -> u8 {
        match self {
            SetupError::Usage(_) => 2,
            SetupError::Unavailable(_) => 4,
        }
    }
}
