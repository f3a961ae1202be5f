//! Tests for secret creation, permission checks, corruption handling and bundles.

use std::fs;

use super::bundles::{self, BundleAction};
use super::*;
use crate::config::ClusterConfig;
use crate::platform::fs::path_mode;

const NODE: NodeId = NodeId(1);
/// Parts of the hints for a file and for a directory.
const HINTS: [&str; 2] = if cfg!(windows) { [":F\"`", ":(OI)(CI)F\"`"] } else { ["chmod 600", "chmod 700"] };

fn set_mode(path: &Path, mode: u32) {
    crate::platform::fs::set_mode(path, mode).unwrap();
}

fn list_files(directory: &Path) -> Vec<String> {
    let names = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<String> = names.collect();
    names.sort();
    names
}

#[test]
fn concurrently_started_nodes_share_secrets() {
    let temp_dir = tempfile::tempdir().unwrap();
    let directory = temp_dir.path().join("data/cluster");
    let secrets: Vec<NodeSecrets> = std::thread::scope(|scope| {
        let spawn_node = |node| {
            let directory = &directory;
            scope.spawn(move || load_or_create(directory, NodeId(node)).unwrap())
        };
        let threads: Vec<_> = (1..=8).map(spawn_node).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    for node_secrets in &secrets {
        assert_eq!(node_secrets.cluster_key, secrets[0].cluster_key);
        assert_eq!(node_secrets.credentials.authority, secrets[0].credentials.authority);
        assert!(node_secrets.admin_token.matches(secrets[0].admin_token.secret()));
    }
    assert_ne!(secrets[0].credentials.certificate, secrets[1].credentials.certificate);
    for name in list_files(&directory) {
        assert_eq!(path_mode(&directory.join(&name)).unwrap(), 0o600, "{name}");
    }
    assert_eq!(path_mode(&directory).unwrap(), 0o700);
    let reloaded = load_or_create(&directory, NodeId(8)).unwrap();
    assert_eq!(
        reloaded.credentials.certificate, secrets[7].credentials.certificate,
        "restart should reuse the certificate"
    );
}

/// Log and panic messages may include the `Debug` output of any value.
#[test]
fn debug_output_redacts_secrets() {
    let temp_dir = tempfile::tempdir().unwrap();
    let secrets = load_or_create(&temp_dir.path().join("cluster"), NODE).unwrap();
    let debug_output = format!("{secrets:?}");
    assert!(debug_output.contains("KeyBytes(secret)") && debug_output.contains("AdminToken(secret)"), "{debug_output}");
    assert!(!debug_output.contains(secrets.admin_token.secret()));
    let key = format!("{:?}", secrets.credentials.key.secret_der());
    assert!(!debug_output.contains(&key));
}

#[test]
fn loose_permissions_are_rejected_with_hint() {
    let temp_dir = tempfile::tempdir().unwrap();
    let directory = temp_dir.path().join("cluster");
    load_or_create(&directory, NODE).unwrap();
    for name in list_files(&directory).into_iter().filter(|name| !["lock", "ca.key"].contains(&name.as_str())) {
        let path = directory.join(&name);
        set_mode(&path, 0o640);
        let error = load_or_create(&directory, NODE).unwrap_err().to_string();
        assert!(error.contains(&name) && error.contains(HINTS[0]), "{error}");
        set_mode(&path, 0o600);
    }
    set_mode(&directory, 0o755);
    let error = load_or_create(&directory, NODE).unwrap_err().to_string();
    assert!(error.contains(HINTS[1]), "{error}");
}

#[test]
fn corrupt_secrets_are_reported_and_not_overwritten() {
    let temp_dir = tempfile::tempdir().unwrap();
    let directory = temp_dir.path().join("cluster");
    load_or_create(&directory, NODE).unwrap();
    for name in [CLUSTER_KEY_FILE, ADMIN_TOKEN_FILE, CA_CERT_FILE, "node-1.pem", "node-1.key"] {
        let path = directory.join(name);
        let original = fs::read_to_string(&path).unwrap();
        fs::write(&path, "image-cloud cluster key 1\nabc\n").unwrap();
        let error = load_or_create(&directory, NODE).unwrap_err().to_string();
        assert!(error.contains("restore the file from a backup"), "{name}: {error}");
        assert_eq!(fs::read_to_string(&path).unwrap(), "image-cloud cluster key 1\nabc\n", "{name}");
        fs::write(&path, original).unwrap();
    }
    load_or_create(&directory, NODE).unwrap();
}

/// A directory inherits the setgid bit from its parent, and `chmod 700` does not clear it.
#[test]
#[cfg(unix)]
fn setgid_bit_is_allowed() {
    let temp_dir = tempfile::tempdir().unwrap();
    set_mode(temp_dir.path(), 0o2750);
    let directory = temp_dir.path().join("data/cluster");
    load_or_create(&directory, NODE).unwrap();
    set_mode(&directory, 0o2700);
    load_or_create(&directory, NODE).unwrap();
    set_mode(&directory, 0o2710);
    assert!(matches!(load_or_create(&directory, NODE), Err(SecretsError::TooOpen { mode: 0o710, .. })));
}

/// Simulates a power failure between writing the CA key and the CA certificate.
#[test]
fn restart_completes_interrupted_initialization() {
    let temp_dir = tempfile::tempdir().unwrap();
    let directory = temp_dir.path().join("cluster");
    load_or_create(&directory, NODE).unwrap();
    for name in list_files(&directory).into_iter().filter(|name| name.ends_with(".pem")) {
        fs::remove_file(directory.join(name)).unwrap();
    }
    load_or_create(&directory, NODE).unwrap();
}

#[test]
fn expired_certificate_is_renewed_locally_but_rejected_in_bundle() {
    let temp_dir = tempfile::tempdir().unwrap();
    let directory = temp_dir.path().join("cluster");
    let before = load_or_create(&directory, NODE).unwrap();
    let secret_dir = SecretDirectory::open(&directory).unwrap();
    let expired = CertificateValidity {
        from_s: now_s() - 20 * node_certificate::SECS_PER_DAY,
        until_s: now_s() - 10 * node_certificate::SECS_PER_DAY,
    };
    CertificateAuthority::load(&secret_dir)
        .unwrap()
        .issue(NODE, &[], expired)
        .unwrap()
        .store(&secret_dir, NODE)
        .unwrap();

    let error = load_bundle(&directory, NODE).unwrap_err().to_string();
    assert!(error.contains("expired 10 days ago") && error.contains("init --renew"), "{error}");
    let after = load_or_create(&directory, NODE).unwrap();
    assert_ne!(after.credentials.certificate, before.credentials.certificate);
    assert_eq!(after.credentials.authority, before.credentials.authority);
    load_bundle(&directory, NODE).unwrap();
}

/// A home router may assign the machine a new address at any time.
#[test]
fn certificate_is_reissued_when_address_changes() {
    let temp_dir = tempfile::tempdir().unwrap();
    let directory = temp_dir.path().join("cluster");
    let [old_address, new_address]: [IpAddr; 2] = [[192, 168, 1, 10].into(), [192, 168, 1, 23].into()];
    let first = load_or_create_with_addresses(&directory, NODE, &[old_address]).unwrap().credentials;
    assert!(
        first.is_valid_for(old_address)
            && first.is_valid_for([127, 0, 0, 1].into())
            && !first.is_valid_for(new_address)
    );
    // Neither an unchanged address nor a start without `--home` reissues the certificate.
    for reloaded in [load_or_create_with_addresses(&directory, NODE, &[old_address]), load_or_create(&directory, NODE)]
    {
        assert_eq!(reloaded.unwrap().credentials.certificate, first.certificate);
    }
    let reissued = load_or_create_with_addresses(&directory, NODE, &[new_address]).unwrap().credentials;
    assert!(reissued.is_valid_for(new_address) && reissued.authority == first.authority);
}

#[test]
fn bundle_is_bound_to_node_and_cluster() {
    let temp_dir = tempfile::tempdir().unwrap();
    let out_dir = temp_dir.path().join("secrets");
    let config = ClusterConfig::default();
    let created = bundles::generate(&out_dir, &config.nodes, BundleAction::Create).unwrap();
    let (first, second) = (&created.nodes[0].1, &created.nodes[1].1);
    assert_eq!(list_files(first), ["admin.token", "ca.pem", "cluster.key", "node-1.key", "node-1.pem"]);
    assert_eq!(list_files(&created.operator), ["admin.token", "ca.key", "ca.pem", "cluster.key"]);

    let first_secrets = load_bundle(first, NODE).unwrap();
    let second_secrets = load_bundle(second, NodeId(2)).unwrap();
    assert_eq!(
        (&first_secrets.cluster_key, &first_secrets.credentials.cluster),
        (&second_secrets.cluster_key, &second_secrets.credentials.cluster)
    );
    let error = load_bundle(second, NODE).unwrap_err().to_string();
    assert!(error.contains("node-1.pem") && error.contains("--secrets"), "{error}");

    // Substitute another node's certificate, then another cluster's CA.
    fs::copy(second.join("node-2.pem"), first.join("node-1.pem")).unwrap();
    let error = load_bundle(first, NODE).unwrap_err().to_string();
    assert!(error.contains("node-2") && error.contains("node-1"), "{error}");
    let other = bundles::generate(&temp_dir.path().join("other"), &config.nodes, BundleAction::Create).unwrap();
    fs::copy(other.nodes[1].1.join("ca.pem"), second.join("ca.pem")).unwrap();
    assert!(load_bundle(second, NodeId(2)).is_err());
}

#[test]
fn renewal_preserves_cluster_and_covers_added_nodes() {
    let temp_dir = tempfile::tempdir().unwrap();
    let out_dir = temp_dir.path().join("secrets");
    let nodes = ClusterConfig::default().nodes;
    assert!(
        bundles::generate(&out_dir, &nodes, BundleAction::Renew).is_err(),
        "renewal should fail without an existing cluster"
    );
    // Simulate a new container volume: an existing, empty directory.
    SecretDirectory::create(&bundles::operator_dir(&out_dir)).unwrap();
    let created = bundles::generate(&out_dir, &nodes[..2], BundleAction::Create).unwrap();
    let before = load_bundle(&created.nodes[0].1, NODE).unwrap();
    assert!(matches!(bundles::generate(&out_dir, &nodes, BundleAction::Create), Err(SecretsError::Exists { .. })));

    let renewed = bundles::generate(&out_dir, &nodes, BundleAction::Renew).unwrap();
    let after = load_bundle(&renewed.nodes[0].1, NODE).unwrap();
    assert_ne!(after.credentials.certificate, before.credentials.certificate);
    assert_eq!(after.credentials.authority, before.credentials.authority);
    assert!(after.admin_token.matches(before.admin_token.secret()));
    load_bundle(&renewed.nodes[2].1, NodeId(3)).unwrap();
}

#[test]
fn admin_token_requires_exact_match() {
    let token = AdminToken::generate().unwrap();
    assert!(token.matches(token.secret()));
    let longer = format!("{}0", token.secret());
    for candidate in ["", &token.secret()[1..], &longer, AdminToken::generate().unwrap().secret()] {
        assert!(!token.matches(candidate));
    }
}

#[test]
fn node_names_round_trip_and_invalid_names_are_rejected() {
    assert_eq!(parse_node_name(&node_name(NodeId(12), "0a1b2c")), Some((NodeId(12), "0a1b2c")));
    for name in [
        "localhost",
        "node-0.x.image-cloud",
        "node-1.image-cloud",
        "node-1.x.image-cloud.evil.example",
        "1.x.image-cloud",
    ] {
        assert_eq!(parse_node_name(name), None, "{name}");
    }
}

/// Whichever secret a command reads first, its hint makes all of them usable.
#[test]
#[cfg(unix)]
fn one_hint_repairs_a_copy_without_permissions() {
    let temp_dir = tempfile::tempdir().unwrap();
    let root = temp_dir.path().join("Bob's secrets");
    let directories = [bundles::operator_dir(&root), root.join("node-1")];
    for directory in &directories {
        load_or_create(directory, NODE).unwrap();
    }
    for (directory_mode, file_mode) in [(0o755, 0o644), (0o700, 0o640), (0o755, 0o755), (0o777, 0o777)] {
        for starts_with_token in [false, true] {
            for directory in &directories {
                set_mode(directory, directory_mode);
                for name in list_files(directory) {
                    set_mode(&directory.join(name), file_mode);
                }
            }
            let error = if starts_with_token {
                read_secret(&directories[0].join(ADMIN_TOKEN_FILE)).unwrap_err().to_string()
            } else {
                load_bundle(&directories[1], NODE).unwrap_err().to_string()
            };
            let command = error.split('`').nth(1).unwrap();
            assert!(std::process::Command::new("sh").args(["-c", command]).status().unwrap().success(), "{error}");
            for directory in &directories {
                assert!(load_bundle(directory, NODE).is_ok(), "{error}");
            }
        }
    }
}

#[test]
fn hint_for_a_secret_among_other_files_changes_only_that_secret() {
    let home = tempfile::tempdir().unwrap();
    fs::create_dir(home.path().join("photos")).unwrap();
    for name in [CLUSTER_KEY_FILE, CA_CERT_FILE, ADMIN_TOKEN_FILE] {
        fs::write(home.path().join(name), "").unwrap();
        set_mode(&home.path().join(name), 0o644);
    }
    let error = read_secret(&home.path().join(ADMIN_TOKEN_FILE)).unwrap_err().to_string();
    assert!(error.contains(HINTS[0]), "{error}");
}

#[test]
fn hint_is_recursive_only_for_a_known_layout_with_little_else() {
    let layouts = [
        ("cluster.key ca.pem lock node-1.key node-1.pem node-2.key node-2.pem", true),
        ("operator/cluster.key operator/ca.pem node-1/cluster.key node-1/ca.pem", true),
        ("0123456789abcdef/alice/identity.toml 0123456789abcdef.json lock", true),
        ("certs/ca.key", false),
        ("projects/game/identity.toml", false),
        ("data/cluster/cluster.key data/cluster/ca.pem", false),
    ];
    for (layout, is_known) in layouts {
        for (others, are_few) in [("", true), ("README .DS_Store", true), ("photos/a.png", false), ("a b c d", false)] {
            let root = tempfile::tempdir().unwrap();
            for name in layout.split_whitespace().chain(others.split_whitespace()) {
                let path = root.path().join(name);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(&path, "").unwrap();
                set_mode(&path, 0o644);
            }
            let hint = super::permission_hint::permission_hint(root.path(), 0o700);
            let is_recursive = hint == crate::platform::fs::restrict_tree_hint(root.path());
            assert_eq!(is_recursive, is_known && are_few, "{layout} {others}: {hint}");
        }
    }
}

#[test]
fn new_admin_token_reaches_every_bundle() {
    let temp_dir = tempfile::tempdir().unwrap();
    let out = temp_dir.path().join("secrets");
    bundles::generate(&out, &ClusterConfig::default().nodes, BundleAction::Create).unwrap();
    let token = |name: &str| AdminToken::read(&out.join(name).join(ADMIN_TOKEN_FILE)).unwrap();
    assert!(!token("operator").is_replacement());

    let names = ["node-1", "node-2", "node-3"];
    assert_eq!(bundles::rotate_token(&out).unwrap(), names.map(|name| out.join(name)));
    assert!(token("operator").is_replacement());
    for name in names {
        assert_eq!(token(name).secret(), token("operator").secret(), "{name}");
    }
}

#[test]
fn restore_installs_the_supplied_token_over_local_secrets() {
    let root = tempfile::tempdir().unwrap();
    let [local, supplied] = ["local", "supplied"].map(|name| root.path().join(name));
    let token = load_or_create(&supplied, NodeId(1)).unwrap().admin_token;
    restore_backup(&supplied, &local).unwrap();
    AdminToken::renew(&local).unwrap();
    restore_backup(&supplied, &local).unwrap();
    assert!(AdminToken::read(&local.join(ADMIN_TOKEN_FILE)).unwrap().matches(token.secret()));
}
