//! A lint of `Cargo.toml`: `dist` and `bench` must not inherit the per-package optimization levels of `release`.

use toml::Table;

#[test]
fn optimized_profile_reverts_every_lowered_optimization_level() {
    let manifest: Table = include_str!("../../Cargo.toml").parse().unwrap();
    let profiles = &manifest["profile"];
    let overrides = profiles["release"]["package"].as_table().unwrap();
    let lowered: Vec<_> = overrides.iter().filter(|(_, settings)| settings.get("opt-level").is_some()).collect();
    assert!(!lowered.is_empty());
    for (package, _) in lowered {
        let level = profiles["optimized"]["package"].get(package).and_then(|settings| settings.get("opt-level"));
        assert_eq!(level, Some(&3.into()), "set opt-level = 3 for {package} in [profile.optimized.package]");
    }
    for profile in ["bench", "dist"] {
        assert_eq!(profiles[profile]["inherits"].as_str(), Some("optimized"), "{profile}");
    }
}
