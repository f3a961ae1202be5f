//! Everything that differs between Linux, macOS and Windows. Each submodule has the same interface on all three, and
//! `tests/model/imports.rs` keeps operating system APIs out of all other modules.

pub mod allocator;
pub mod clock;
pub mod console;
pub mod fs;
pub mod listeners;
pub mod net;
pub mod process;
