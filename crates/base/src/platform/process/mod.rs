//! Processes: signals, children, scheduling and resource limits.
