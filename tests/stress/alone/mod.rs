//! Tests that need the machine to themselves. They sort first, so no other test has to finish before they start.

mod late_links;
mod linearizability;
mod overload;
