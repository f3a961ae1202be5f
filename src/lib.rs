//! Image Cloud.

mod compat;

#[doc(hidden)]
pub use compat::*;
