#![no_main]

#[path = "../bodies.rs"]
#[allow(dead_code, reason = "each target uses only one body")]
mod bodies;

libfuzzer_sys::fuzz_target!(|data: &[u8]| bodies::header(data));
