//! The promise: a module imports only lower layers, each framework is named in one place, and the cores stay pure.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// For each top-level module, the other ones that it may import.
fn allowed() -> BTreeMap<&'static str, Vec<&'static str>> {
    let bottom = vec!["id", "time"];
    let with = |lower: &[&'static str], more: &[&'static str]| [lower, more].concat();
    let pure = with(&bottom, &["protocol"]);
    let middle = with(&pure, &["core", "image", "identity", "config", "scheduling", "signals"]);
    let node = with(&middle, &["transport", "raft"]);
    let with_node = with(&node, &["node"]);
    let daemon = with(&with_node, &["http", "upkeep"]);
    let client = middle.clone();
    let runner = with(&client, &["client"]);
    let peers = runner.clone();
    let pages = with(&runner, &["runner", "peers"]);
    let demo = with(&daemon, &["daemon", "client", "runner", "peers", "pages"]);
    BTreeMap::from([
        ("id", vec![]),
        ("signals", vec!["time"]),
        ("time", vec![]),
        ("scheduling", vec![]),
        ("protocol", bottom),
        ("core", pure.clone()),
        ("image", pure.clone()),
        ("identity", pure.clone()),
        ("config", pure),
        ("raft", middle.clone()),
        ("transport", middle.clone()),
        ("node", node),
        ("http", with_node.clone()),
        ("upkeep", with_node),
        ("daemon", daemon),
        ("client", client),
        ("runner", runner),
        ("peers", peers),
        ("pages", pages),
        ("demo", demo),
    ])
}

/// Crates and calls that only certain places may use, with these places.
const ONLY_IN: &[(&str, &[&str])] = &[
    ("openraft::", &["raft"]),
    ("bincode::", &["protocol/codec.rs"]),
    ("actix_web::", &["http", "peers", "pages"]),
    ("actix_tls::", &["http", "peers"]),
    ("actix::", &["node", "daemon", "demo", "http"]),
    ("reqwest::", &["client/calls", "client/jobs", "peers"]),
    ("rcgen::", &["config/secrets/authority.rs"]),
    ("tokio_rustls::", &["transport/tls.rs"]),
    ("indicatif::", &["demo"]),
    ("hdrhistogram::", &["demo"]),
    ("sysinfo::", &["node", "demo"]),
    ("thread_priority::", &["scheduling.rs"]),
    ("toml::", &["config", "demo", "upkeep/data_dir.rs"]),
    ("png::", &["image"]),
    ("rustls::crypto::hpke", &["identity"]),
    ("Instant::now", &["time.rs"]),
    ("SystemTime::now", &["time.rs"]),
];

/// What the code of cores, images and protocol may not name: clocks, runtimes, frameworks, the file system and the network.
const IMPURE: &[&str] = &[
    "tokio",
    "actix",
    "std::env",
    "std::fs",
    "std::net",
    "std::process",
    "std::thread",
    "rand::rng",
    "SysRng",
    "aws_lc_rs::rand",
    "crate::time::now",
];

fn sources(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(sources(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    files.sort();
    files
}

/// The folders with the library's modules. The crate `image` is a single module.
const ROOTS: &[&str] = &["crates/base/src", "crates/image/src", "crates/node/src", "crates/client/src", "src"];

/// Returns each file's path as a module of the library, and its code as if all crates were one. Comments are removed, and everything after
/// the test module.
fn code() -> Vec<(String, String)> {
    let mut all = Vec::new();
    for folder in ROOTS {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join(folder);
        let files = sources(&root);
        assert!(files.len() > 20, "the sources were not found below {}", root.display());
        for path in files {
            let mut name = path.strip_prefix(&root).unwrap().to_str().unwrap().to_owned();
            let text = fs::read_to_string(&path).unwrap();
            let before_tests = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
            let mut code =
                before_tests.lines().map(|line| line.split("//").next().unwrap()).collect::<Vec<_>>().join("\n");
            if folder.ends_with("image/src") {
                name = format!("image/{name}").replace("/lib.rs", "/mod.rs");
                code = code.replace("crate::", "crate::image::");
            }
            all.push((name, code.replace("image_cloud_base::", "crate::")));
        }
    }
    let is_test = |name: &str| name.ends_with("tests.rs") || name.contains("/tests/");
    all.retain(|(name, _)| !is_test(name));
    all
}

fn module_of(name: &str) -> &str {
    name.split('/').next().unwrap().trim_end_matches(".rs")
}

/// Returns every path after `root::` in the code. Paths inside `use root::{a, b::c}` are returned one by one.
fn paths(code: &str, root: &str) -> Vec<Vec<String>> {
    let root = format!("{root}::");
    let is_word = |character: char| character.is_alphanumeric() || character == '_';
    let is_start = |start: usize| !code[..start].ends_with(is_word) && !code[..start].ends_with(':');
    let starts = code.match_indices(&root).filter(|(start, _)| is_start(*start));
    starts.flat_map(|(start, _)| tree(&code[start + root.len()..]).0).collect()
}

/// Returns the paths of one `use` tree, and the text after it.
fn tree(text: &str) -> (Vec<Vec<String>>, &str) {
    if let Some(mut rest) = text.strip_prefix('{') {
        let mut all = Vec::new();
        loop {
            rest = rest.trim_start_matches([' ', ',', '\n']);
            if rest.is_empty() || rest.starts_with('}') {
                return (all, rest.get(1..).unwrap_or_default());
            }
            let (paths, behind) = tree(rest);
            all.extend(paths);
            // Skips `as name`, and anything else that is no path.
            rest = behind.trim_start_matches(|character| !matches!(character, ',' | '}'));
        }
    }
    let end = text.find(|character: char| !character.is_alphanumeric() && character != '_').unwrap_or(text.len());
    let (name, rest) = text.split_at(end);
    match rest.strip_prefix("::").filter(|behind| behind.starts_with(|next: char| next.is_alphabetic() || next == '{'))
    {
        Some(behind) => {
            let (paths, rest) = tree(behind);
            (paths.into_iter().map(|path| [vec![name.to_owned()], path].concat()).collect(), rest)
        }
        None => (vec![vec![name.to_owned()]], rest),
    }
}

/// The top-level modules that the code names.
fn own_imports(code: &str) -> Vec<String> {
    paths(code, "crate").into_iter().filter_map(|path| path.into_iter().next()).collect()
}

fn names(code: &str, word: &str) -> bool {
    let is_word = |character: char| character.is_alphanumeric() || character == '_';
    code.match_indices(word).any(|(start, _)| {
        let before = code[..start].chars().next_back().is_some_and(is_word);
        let after = code[start + word.len()..].chars().next().is_some_and(is_word);
        !before && (word.ends_with(':') || !after)
    })
}

#[test]
fn a_module_imports_only_lower_layers() {
    let allowed = allowed();
    let mut wrong = Vec::new();
    for (name, code) in code() {
        let module = module_of(&name);
        if ["lib", "bin"].contains(&module) {
            continue;
        }
        let lower =
            allowed.get(module).unwrap_or_else(|| panic!("{module} is not in the table of tests/model/imports.rs"));
        for import in own_imports(&code) {
            if import != module && allowed.contains_key(import.as_str()) && !lower.contains(&import.as_str()) {
                wrong.push(format!("{name} imports {import}"));
            }
        }
    }
    assert!(wrong.is_empty(), "imports that point upwards or sideways:\n{}", wrong.join("\n"));
}

/// Modules of one folder do not import one another in a circle, so a reader can begin with one that needs no other.
#[test]
fn no_folder_has_a_circle() {
    let code = code();
    let of = |name: &str| -> Vec<String> {
        let path = name.trim_end_matches(".rs").trim_end_matches("/mod");
        path.split('/').map(str::to_owned).collect()
    };
    // For each folder, which of its modules needs which others.
    let mut folders: BTreeMap<Vec<String>, BTreeMap<String, BTreeSet<String>>> = BTreeMap::new();
    for (name, code) in code.iter().filter(|(name, _)| !["lib", "bin"].contains(&module_of(name))) {
        let own = of(name);
        let above = |steps: usize| own[..own.len().saturating_sub(steps)].to_vec();
        let beside = paths(code, "super").into_iter().map(|path| match path.iter().position(|step| step != "super") {
            Some(up) => [above(up + 1), path[up..].to_vec()].concat(),
            None => path,
        });
        for path in paths(code, "crate").into_iter().chain(beside) {
            let common = own.iter().zip(&path).take_while(|(own, other)| own == other).count();
            if common > 0 && common < own.len() && common < path.len() {
                let modules = folders.entry(own[..common].to_vec()).or_default();
                modules.entry(own[common].clone()).or_default().insert(path[common].clone());
            }
        }
    }
    let mut circles = Vec::new();
    for (folder, mut needs) in folders {
        // A module that needs none of the others left is not part of a circle.
        loop {
            let left: BTreeSet<String> = needs.keys().cloned().collect();
            let before = needs.len();
            needs.retain(|_, needed| needed.iter().any(|other| left.contains(other)));
            if needs.len() == before {
                break;
            }
        }
        if !needs.is_empty() {
            circles.push(format!("{}: {}", folder.join("/"), needs.into_keys().collect::<Vec<_>>().join(", ")));
        }
    }
    assert!(circles.is_empty(), "modules that need one another, or those that do:\n{}", circles.join("\n"));
}

#[test]
fn cores_do_not_import_one_another() {
    let mut wrong = Vec::new();
    let core_of = |name: &str| Some(module_of(name.strip_prefix("core/")?).to_owned());
    let cores: BTreeSet<String> = code().iter().filter_map(|(name, _)| core_of(name)).collect();
    assert!(cores.contains("election") && cores.contains("membership"), "{cores:?}");
    for (name, code) in code() {
        let Some(own) = core_of(&name) else { continue };
        for other in code.split("core::").skip(1) {
            let other: String =
                other.chars().take_while(|character| character.is_alphanumeric() || *character == '_').collect();
            if cores.contains(&other) && other != own {
                wrong.push(format!("{name} imports core::{other}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn frameworks_and_clocks_are_named_in_one_place_each() {
    let mut wrong = Vec::new();
    for (name, code) in code() {
        for (word, places) in ONLY_IN {
            let at_home = places.iter().any(|place| name == *place || name.starts_with(&format!("{place}/")));
            if !at_home && !name.starts_with("bin/") && names(&code, word) {
                wrong.push(format!("{name} names {word}, which belongs in {}", places.join(", ")));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn cores_images_and_protocol_are_pure() {
    let mut wrong = Vec::new();
    for (name, code) in code() {
        let is_pure = ["core", "image", "identity", "protocol"].contains(&module_of(&name));
        if is_pure || name.starts_with("node/cores") {
            wrong.extend(IMPURE.iter().filter(|word| names(&code, word)).map(|word| format!("{name} names {word}")));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// People cite invariants and rules by their numbers, so each number must be unique.
#[test]
fn each_invariant_has_a_number_of_its_own() {
    let page = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("ARCHITECTURE.md")).unwrap();
    let section = page.split("\n## Invariants\n").nth(1).unwrap().split("\n## ").next().unwrap();
    let numbers: Vec<usize> =
        section.lines().filter_map(|line| line.split_once(". ").and_then(|(number, _)| number.parse().ok())).collect();
    assert_eq!(numbers, (1..=numbers.len()).collect::<Vec<_>>());
    assert!(numbers.len() > 20, "{}", numbers.len());
}

/// Checks that this test can fail.
#[test]
fn the_reader_of_imports_sees_what_it_should() {
    let code = "use crate::{id::NodeId, raft::{self, RaftNode}};\nuse crate::time;\nlet x = crate::node::run();";
    assert_eq!(own_imports(code), ["id", "raft", "raft", "time", "node"]);
    let nested = "use super::a::{b::{c, d}, E as F, g};";
    assert_eq!(
        paths(nested, "super").iter().map(|path| path.join(" ")).collect::<Vec<_>>(),
        ["a b c", "a b d", "a E", "a g"]
    );
    assert!(names("use tokio::sync", "tokio") && !names("openraft_rt_tokio", "tokio"));
}
