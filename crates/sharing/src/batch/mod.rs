//! The steps shared by all commands that take several images. One run of such a command is a *batch*.
//!
//! | Step | Module | Result |
//! |---|---|---|
//! | Look at the arguments | `scan`, narrowed by `copies` | One entry per file, folder or ID |
//! | Decide (pure) | `plan` | Images, skipped files and failed inputs |
//! | Explain | `other_kind` | Whether an unusable image is labeled or encrypted |
//! | Run | `runner` | A few images at a time, reported in order |
//! | Read | `inputs`, with `pipes` | The first intact file of an image |
//! | Save | `outputs`, with `names` (pure) | A file that replaces no input and no other result |
//! | Remember | `record` | What a repeat of an interrupted batch can reuse |

mod copies;
mod error;
mod files;
mod inputs;
mod names;
mod other_kind;
mod outputs;
mod pipes;
mod plan;
mod record;
mod runner;
mod scan;
#[cfg(test)]
mod tests;

pub(crate) use copies::ScannedInput;
pub use error::BatchError;
pub(crate) use error::is_temporary;
pub use files::{
    canonical, directory_of, file_name, is_pipe, list_folder, read_any_image, read_first_bytes, read_intact,
    read_native_header, read_original, read_prefix, read_sealed, stem,
};
pub use inputs::{BatchInputs, FromFile};
pub use other_kind::is_sealed_input;
pub use outputs::BatchOutputs;
pub use plan::{Entry, EntryKind, FailedInput, PlannedImage, SkipReason, SkippedFile, Wanted, id_prefix, plan};
pub(crate) use record::{BatchRecord, SavedFile};
pub use runner::{Turn, run_in_order};
pub(crate) use scan::MIN_ID_DIGITS;
pub use scan::{Scan, ScanOptions, as_id_prefix};
