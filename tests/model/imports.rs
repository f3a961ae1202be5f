//! Lints for the dependency rules of docs/invariants.md: layers, no import cycles, confined frameworks and pure cores.
//!
//! They search the source text for paths and listed words, so they miss indirect calls and APIs that no list names.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

/// The source directory of each crate and binary that the rules cover.
const SOURCE_ROOTS: &[(&str, &str)] = &[
    ("protocol", "crates/protocol/src"),
    ("load", "crates/load/src"),
    ("base", "crates/base/src"),
    ("core", "crates/core/src"),
    ("image", "crates/image/src"),
    ("node", "crates/node/src"),
    ("client", "crates/client/src"),
    ("sharing", "crates/sharing/src"),
    ("admin", "crates/admin/src"),
    ("web", "crates/web/src"),
    ("demo", "crates/demo/src"),
    ("bin-client", "src/bin/client"),
    ("bin-cloud-node", "src/bin/cloud-node"),
];

/// The workspace crates that each crate may depend on.
const CRATE_DEPENDENCIES: &[(&str, &[&str])] = &[
    ("protocol", &[]),
    ("load", &["protocol"]),
    ("base", &["protocol"]),
    ("core", &["load", "protocol"]),
    ("image", &["protocol"]),
    ("node", &["base", "core", "image", "load", "protocol"]),
    ("client", &["base", "image", "load", "protocol"]),
    ("admin", &["base", "client", "protocol"]),
    ("sharing", &["base", "client", "image", "protocol"]),
    ("web", &["base", "client", "image", "load", "protocol", "sharing"]),
];

/// The layers of top-level modules, lowest first. A module may import only from lower layers.
const LAYERS: &[(&str, &[&str])] = &[
    (
        "base",
        &[
            "platform",
            "exit_code time fs logging task test_effort thread_scheduling terminal",
            "output",
            "cli signals timer dns identity",
            "config",
        ],
    ),
    (
        "node",
        &[
            "console supervisor panic_injection pause",
            "raft transport",
            "state cluster_upgrade data_dir",
            "jobs",
            "actor",
            "services",
            "http offline",
            "daemon",
        ],
    ),
    ("client", &["api latency", "jobs keystore observe", "sealed_file selection"]),
    (
        "demo",
        &[
            "bounded_series console format",
            "cluster",
            "load",
            "record",
            "analyze",
            "reader render",
            "compare_runs lesson replay tour",
            "run",
            "merge sweep",
            "team",
            "cli",
        ],
    ),
    ("bin-client", &["support", "commands", "args", "shell"]),
];

/// Libraries and calls, each with the only places that may use it. The binaries are exempt.
const CONFINED: &[(&str, &[&str])] = &[
    ("openraft::", &["node/raft"]),
    ("object_store::", &["node/services/blobs/bucket/s3"]),
    ("bincode::", &["protocol/codec"]),
    ("actix_web::", &["node/http", "sharing/p2p", "web"]),
    ("actix_tls::", &["node/http", "sharing/p2p"]),
    ("actix::", &["node/actor", "node/jobs", "node/services", "node/daemon", "node/http", "demo"]),
    ("reqwest::", &["client/api", "client/jobs", "sharing/p2p"]),
    ("rcgen::", &["base/config/secrets/certificate_authority"]),
    ("tokio_rustls::", &["node/transport/tls"]),
    ("indicatif::", &["demo"]),
    ("hdrhistogram::", &["demo", "client/latency"]),
    ("sysinfo::", &["node/actor/process_stats", "demo"]),
    ("if_addrs::", &["node/transport/lan_addresses"]),
    ("toml::", &["base/config", "demo", "node/data_dir"]),
    ("png::", &["image"]),
    ("rustls::crypto::hpke", &["base/identity"]),
    ("Instant::now", &["base/time"]),
    ("SystemTime::now", &["base/time", "base/platform/fs/windows"]),
];

/// Text that marks code as specific to an operating system, which belongs in `base/platform`.
const OS_SPECIFIC: &[&str] = &[
    "rustix::",
    "thread_priority::",
    "socket2::",
    "os::unix",
    "os::fd",
    "os::windows",
    "signal::unix",
    "signal::windows",
    "UnixListener",
    "UnixStream",
    "named_pipe",
    "IsTerminal",
    "terminal_size::",
    "\"/proc/",
    "\"/dev/",
    "(unix)",
    "(unix,",
    "(windows)",
    "(windows,",
    "target_os",
];

const PURE_MODULES: &[&str] = &[
    "core",
    "image",
    "load",
    "protocol",
    "base/identity",
    "node/actor/node_core",
    "node/jobs/queue_state",
    "node/jobs/smoothed_usage",
    "client/api/client_core",
    "sharing/allowance",
    "sharing/album_record",
    "sharing/batch/names",
    "sharing/batch/plan",
    "sharing/photos/blocks",
    "sharing/photos/entry",
    "sharing/photos/plan",
    "sharing/photos/record",
    "sharing/photos/relation",
    "sharing/photos/see",
    "sharing/photos/step",
    "sharing/photos/world",
    "demo/cluster/clock_offset",
    "demo/cluster/history",
    "demo/cluster/usage",
    "demo/analyze",
];

/// Clocks, runtimes, I/O and unseeded randomness, which pure modules must not use.
const IMPURE: &[&str] = &[
    "tokio",
    "actix",
    "std::env",
    "test_effort",
    "std::fs",
    "std::net",
    "std::process",
    "std::thread",
    "rand::rng",
    "SysRng",
    "aws_lc_rs::rand",
    "time::now",
    "crate::config",
    "image_cloud_base::config",
    "image_cloud_base::fs",
    "image_cloud_base::platform",
    "crate::platform",
];

type ModulePath = Vec<String>;

/// A source file without its comments and inline tests.
struct SourceModule {
    /// Starts with the crate's name in [`SOURCE_ROOTS`].
    path: ModulePath,
    code: String,
}

impl SourceModule {
    fn name(&self) -> String {
        self.path.join("/")
    }

    fn is_within(&self, places: &[&str]) -> bool {
        places.iter().any(|place| format!("{}/", self.name()).starts_with(&format!("{place}/")))
    }

    /// Returns the absolute paths of everything that the module imports through `crate::` or `super::`.
    fn imports(&self) -> Vec<ModulePath> {
        let absolute = find_paths(&self.code, "crate").into_iter().map(|path| [&self.path[..1], &path].concat());
        let relative = find_paths(&self.code, "super").into_iter().map(|path| {
            let extra_levels = path.iter().take_while(|segment| *segment == "super").count();
            [&self.path[..self.path.len().saturating_sub(extra_levels + 1)], &path[extra_levels..]].concat()
        });
        absolute.chain(relative).collect()
    }
}

fn read(path: impl AsRef<Path>) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap()
}

fn find_rust_files(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(find_rust_files(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    files.sort();
    files
}

static MODULES: LazyLock<Vec<SourceModule>> = LazyLock::new(load_modules);

/// Loads every module below [`SOURCE_ROOTS`], except tests.
fn load_modules() -> Vec<SourceModule> {
    let mut modules = Vec::new();
    for (crate_name, directory) in SOURCE_ROOTS {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join(directory);
        let files = find_rust_files(&root);
        assert!(!files.is_empty(), "no sources found in {}", root.display());
        for file in files {
            let relative = file.strip_prefix(&root).unwrap().with_extension("");
            let segments = relative
                .to_str()
                .unwrap()
                .split(std::path::is_separator)
                .filter(|name| !["lib", "main", "mod"].contains(name));
            let path: ModulePath = [*crate_name].into_iter().chain(segments).map(str::to_owned).collect();
            let source = read(&file);
            let before_tests = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
            let code = before_tests.lines().map(|line| line.split("//").next().unwrap()).collect::<Vec<_>>().join("\n");
            modules.push(SourceModule { path, code });
        }
    }
    let is_exempt = |segment: &String| segment.ends_with("tests") || segment == "test_fixtures";
    modules.retain(|module| !module.path.iter().any(is_exempt));
    modules
}

fn is_identifier_char(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

/// Returns every path that follows `root::` in the code, with `use` groups expanded.
fn find_paths(code: &str, root: &str) -> Vec<ModulePath> {
    let prefix = format!("{root}::");
    let starts_path = |start: usize| !code[..start].ends_with(is_identifier_char) && !code[..start].ends_with(':');
    let starts = code.match_indices(&prefix).filter(|(start, _)| starts_path(*start));
    starts.flat_map(|(start, _)| parse_use_tree(&code[start + prefix.len()..]).0).collect()
}

/// Returns the paths of one `use` tree and the remaining text.
fn parse_use_tree(text: &str) -> (Vec<ModulePath>, &str) {
    if let Some(mut rest) = text.strip_prefix('{') {
        let mut paths = Vec::new();
        loop {
            rest = rest.trim_start_matches([' ', ',', '\n']);
            if rest.is_empty() || rest.starts_with('}') {
                return (paths, rest.get(1..).unwrap_or_default());
            }
            let (subtree, remainder) = parse_use_tree(rest);
            paths.extend(subtree);
            // Skips `as name` and globs.
            rest = remainder.trim_start_matches(|character| !matches!(character, ',' | '}'));
        }
    }
    let (name, rest) = text.split_at(text.find(|character| !is_identifier_char(character)).unwrap_or(text.len()));
    match rest.strip_prefix("::").filter(|tail| tail.starts_with(|next: char| next.is_alphabetic() || next == '{')) {
        Some(tail) => {
            let (paths, rest) = parse_use_tree(tail);
            (paths.into_iter().map(|path| [vec![name.to_owned()], path].concat()).collect(), rest)
        }
        None => (vec![vec![name.to_owned()]], rest),
    }
}

/// Whether `word` occurs in the code as a whole identifier or path.
fn contains_word(code: &str, word: &str) -> bool {
    code.match_indices(word).any(|(start, _)| {
        let continues = code[start + word.len()..].starts_with(is_identifier_char);
        !code[..start].ends_with(is_identifier_char) && (word.ends_with(':') || !continues)
    })
}

/// Returns each directory whose modules form an import cycle, with the modules that are in the cycle or depend on it.
fn find_cycles(modules: &[SourceModule]) -> Vec<String> {
    let mut graphs: BTreeMap<&[String], BTreeMap<String, BTreeSet<String>>> = BTreeMap::new();
    for module in modules {
        for import in module.imports() {
            let common = module.path.iter().zip(&import).take_while(|(left, right)| left == right).count();
            if common < module.path.len() && common < import.len() {
                let graph = graphs.entry(&module.path[..common]).or_default();
                graph.entry(module.path[common].clone()).or_default().insert(import[common].clone());
            }
        }
    }
    let mut cycles = Vec::new();
    for (directory, mut graph) in graphs {
        // Removes modules without remaining dependencies until none is left to remove.
        loop {
            let remaining: BTreeSet<String> = graph.keys().cloned().collect();
            graph.retain(|_, dependencies| !dependencies.is_disjoint(&remaining));
            if graph.len() == remaining.len() {
                break;
            }
        }
        if !graph.is_empty() {
            cycles.push(format!("{}: {}", directory.join("/"), graph.into_keys().collect::<Vec<_>>().join(", ")));
        }
    }
    cycles
}

#[test]
fn crates_depend_only_on_lower_crates() {
    for (name, allowed) in CRATE_DEPENDENCIES {
        let manifest = read(format!("crates/{name}/Cargo.toml"));
        let lines = manifest.lines().take_while(|line| *line != "[dev-dependencies]");
        let dependencies = lines.filter_map(|line| line.strip_prefix("image-cloud-")?.split('.').next());
        assert_eq!(dependencies.collect::<Vec<_>>(), *allowed, "dependencies of {name}");
    }
}

#[test]
fn pure_crates_depend_on_no_runtime_tls_or_command_line_crate() {
    for name in ["protocol", "load", "core", "image"] {
        let manifest = read(format!("crates/{name}/Cargo.toml"));
        for line in manifest.lines().take_while(|line| *line != "[dev-dependencies]") {
            let is_impure = ["tokio", "actix", "rustls", "reqwest", "clap"].iter().any(|word| line.starts_with(word));
            assert!(!is_impure, "{name} depends on {line}");
        }
    }
}

#[test]
fn modules_import_only_lower_layers() {
    let mut violations = Vec::new();
    for module in MODULES.iter() {
        let [crate_name, top_level, ..] = &module.path[..] else { continue };
        let Some((_, layers)) = LAYERS.iter().find(|(name, _)| name == crate_name) else { continue };
        let layer_of = |name: &str| layers.iter().position(|layer| layer.split(' ').any(|member| member == name));
        let layer = layer_of(top_level).unwrap_or_else(|| panic!("{crate_name}/{top_level} is missing from LAYERS"));
        for import in module.imports().iter().filter_map(|path| path.get(1)).filter(|import| *import != top_level) {
            if layer_of(import).is_some_and(|imported_layer| imported_layer >= layer) {
                violations.push(format!("{} imports {import}", module.name()));
            }
        }
    }
    assert!(violations.is_empty(), "imports from the same or a higher layer:\n{}", violations.join("\n"));
}

#[test]
fn no_directory_has_an_import_cycle() {
    let cycles = find_cycles(&MODULES);
    assert!(cycles.is_empty(), "import cycles:\n{}", cycles.join("\n"));
}

#[test]
fn cores_do_not_import_each_other() {
    let cores = || MODULES.iter().filter(|module| module.path[0] == "core" && module.path.len() > 1);
    assert!(cores().any(|module| module.path[1] == "election"));
    for module in cores() {
        for import in module.imports() {
            assert_eq!(import.get(1), module.path.get(1), "{} imports another core", module.name());
        }
    }
}

#[test]
fn listed_frameworks_and_clocks_are_confined() {
    let mut violations = Vec::new();
    for module in MODULES.iter().filter(|module| !module.path[0].starts_with("bin-")) {
        for (word, places) in CONFINED {
            if !module.is_within(places) && contains_word(&module.code, word) {
                violations.push(format!("{} uses {word}, which belongs in {}", module.name(), places.join(", ")));
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn listed_operating_system_apis_are_confined() {
    let mut violations = Vec::new();
    for module in MODULES.iter().filter(|module| !module.is_within(&["base/platform"])) {
        let uses = OS_SPECIFIC.iter().filter(|text| module.code.contains(*text));
        violations.extend(uses.map(|text| format!("{} uses {text}, which belongs in base/platform", module.name())));
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn pure_modules_mention_no_listed_clock_or_io() {
    let mut violations = Vec::new();
    // The pool of buffers has a thread that frees them.
    let is_pure = |module: &&SourceModule| module.is_within(PURE_MODULES) && !module.is_within(&["image/buffers"]);
    for module in MODULES.iter().filter(is_pure) {
        let impure_words = IMPURE.iter().filter(|word| contains_word(&module.code, word));
        violations.extend(impure_words.map(|word| format!("{} uses {word}", module.name())));
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

/// Comments cite invariants by number.
#[test]
fn invariants_are_numbered_consecutively() {
    let page = read("docs/invariants.md");
    let parse_number = |line: &str| line.strip_prefix("- **")?.split_once(".** ")?.0.parse().ok();
    let mut numbers: Vec<usize> = page.lines().filter_map(parse_number).collect();
    numbers.sort_unstable();
    assert_eq!(numbers, (1..=numbers.len()).collect::<Vec<_>>());
    assert!(numbers.len() > 20, "{}", numbers.len());
}

#[test]
fn import_parser_expands_groups() {
    let paths = find_paths("use super::a::{b::{c, d}, E as F, g};", "super");
    assert_eq!(paths.iter().map(|path| path.join(" ")).collect::<Vec<_>>(), ["a b c", "a b d", "a E", "a g"]);
    assert!(contains_word("use tokio::sync", "tokio") && !contains_word("openraft_rt_tokio", "tokio"));
}

#[test]
fn cycle_between_top_level_modules_is_detected() {
    let module = |name: &str, code: &str| SourceModule { path: vec!["bin".into(), name.into()], code: code.into() };
    let modules = [module("a", "use crate::b::B;"), module("b", "use super::{a, c};"), module("c", "")];
    assert_eq!(find_cycles(&modules), ["bin: a, b"]);
    assert!(find_cycles(&modules[1..]).is_empty());
}

/// A plain `Command` would inherit the terminal, the variables and the files of the user.
#[test]
fn tests_start_only_system_tools_without_the_test_kit() {
    const SYSTEM_TOOLS: [&str; 7] = ["chromedriver", "cp", "ip", "mount", "pdftotext", "sh", "umount"];
    // In two parts, so that this test does not find itself.
    let constructor = concat!("Command", "::new(");
    for file in find_rust_files(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests")) {
        for arguments in read(&file).split(constructor).skip(1) {
            let is_system_tool = SYSTEM_TOOLS.iter().any(|tool| arguments.starts_with(&format!("{tool:?}")));
            assert!(is_system_tool, "{}: start programs with testkit::program::Program", file.display());
        }
    }
}
