//! The memory allocator of `dist` builds: jemalloc on Linux, and the system's elsewhere. jemalloc does not build with
//! MSVC, and cannot start its background thread on macOS.

#[cfg(not(all(feature = "dist", target_os = "linux")))]
pub use std::alloc::System as Allocator;

#[cfg(all(feature = "dist", target_os = "linux"))]
pub use tikv_jemallocator::Jemalloc as Allocator;
