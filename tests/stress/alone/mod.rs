//! Tests that need exclusive use of the machine. They sort first, so they do not have to wait for other tests to
//! finish.

mod high_latency;
mod linearizability;
mod overload;
