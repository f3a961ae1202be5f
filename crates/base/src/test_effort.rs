//! How many cases the tests of all crates try. `THOROUGH=1`, which `.ci/run test` sets, adds seeds, repetitions and
//! large inputs.

pub fn is_thorough() -> bool {
    std::env::var("THOROUGH").is_ok_and(|value| value == "1")
}

/// Returns the value for this run.
pub fn quick_or_thorough<T>(quick: T, thorough: T) -> T {
    if is_thorough() { thorough } else { quick }
}
