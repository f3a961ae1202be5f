//! Tests that need the machine to themselves. They sort first, so no other test has to finish before they start.

mod high_latency;
mod linearizability;
mod overload;
