use std::path::Path;

use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::id::NodeId;

use super::*;

pub fn parse(text: &str) -> Result<ClusterConfig, ConfigError> {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("cluster.toml");
    std::fs::write(&path, text).unwrap();
    ClusterConfig::load(Some(&path))
}

#[test]
fn empty_file_yields_defaults() {
    let config = parse("").unwrap();
    assert_eq!(config, ClusterConfig::default());
    assert_eq!(config.node(NodeId(2)).unwrap().http.to_string(), "127.0.0.1:8002");
    assert_eq!(config.node(NodeId(2)).unwrap().peer_address().to_string(), "127.0.0.1:9002");
}

#[test]
#[ignore = "users may edit the file, so only `.ci/run test` checks it"]
fn shipped_config_lists_the_defaults() {
    let text = std::fs::read_to_string(Path::new("../..").join(file::DEFAULT_CONFIG)).unwrap();
    assert_eq!(toml::from_str(&text), Ok(ClusterConfig::default()));
    assert_eq!(parse(&text).unwrap().origins.warning(), None);

    let with_address = parse(&text.replace("# address = ", "address = ")).unwrap();
    assert_eq!(with_address.links.address.as_deref(), Some("https://photos.example.org"));
}

#[test]
fn out_of_range_value_error_names_key() {
    for (text, expected) in [
        ("[jobs]\nwaiting_per_worker = 4294967295\n", "jobs.waiting_per_worker"),
        ("[limits]\noriginal_mib = 17592186044416\n", "limits.original_mib"),
        ("[limits]\nside = 0\n", "limits.side"),
        ("[limits]\nkey_bytes = 0\n", "limits.key_bytes"),
        ("[limits]\nvalue_kib = 2048\n", "limits.value_kib"),
        ("[limits]\nwaiting_writes = 100000\n", "limits.waiting_writes"),
        ("[http]\nconnections = 1\n", "http.connections"),
        ("[http]\nupload_s = nan\n", "http.upload_s"),
        ("[http]\nconnection_s = 0\n", "http.connection_s"),
        ("[[nodes]]\nid = 1\nhttp = \"127.0.0.1:65000\"\n", "65000"),
    ] {
        let error = parse(text).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

/// Every `_ms` key has a lower and an upper bound, and the error names the key. Keys are taken from the default
/// configuration, so new ones are covered automatically.
#[test]
fn out_of_range_duration_error_names_key() {
    let defaults = toml::Value::try_from(ClusterConfig::default()).unwrap();
    let mut checked = 0;
    for (section, keys) in defaults.as_table().unwrap() {
        for key in keys.as_table().into_iter().flat_map(|keys| keys.keys()).filter(|key| key.ends_with("_ms")) {
            let first_invalid = if key == "simulated_delay_ms" { "3600001" } else { "0" };
            for value in [first_invalid, "3600001", "9223372036854775807"] {
                let error = parse(&format!("[{section}]\n{key} = {value}\n")).unwrap_err().to_string();
                assert!(
                    error.contains(&format!("{section}.{key} is {value}, which is out of range; hint: use")),
                    "{error}"
                );
            }
            checked += 1;
        }
    }
    assert!(checked >= 14, "{checked}");
    parse("[jobs]\nsimulated_delay_ms = 0\n").unwrap();
}

/// A node converts every `_s` key to a `Duration`, which panics on these values.
#[test]
fn unrepresentable_seconds_are_rejected() {
    let defaults = toml::Value::try_from(ClusterConfig::default()).unwrap();
    let mut checked = 0;
    for (section, keys) in defaults.as_table().unwrap() {
        let Some(keys) = keys.as_table() else { continue };
        for key in keys.keys().filter(|key| key.ends_with("_s")) {
            for value in ["-1", "nan", "inf", "1e20"] {
                let line = format!("{section}.{key} = {value}");
                let Err(error) = parse(&line) else { panic!("accepted {line}") };
                assert!(error.to_string().contains(key), "{line}: {error}");
            }
            checked += 1;
        }
    }
    assert!(checked >= 10, "{checked}");
    parse("failures.every_s = 999999999999\nhttp.drain_s = 0").unwrap();
}

/// The configured nodes form the initial membership, so the member limit applies to them.
#[test]
fn node_count_above_member_limit_is_rejected() {
    let nodes = |count: u16| {
        let node = |id| format!("[[nodes]]\nid = {id}\nhttp = \"127.0.0.1:{}\"\n", 8000 + id);
        (1..=count).map(node).collect::<String>()
    };
    parse(&nodes(31)).unwrap();
    let error = parse(&nodes(32)).unwrap_err().to_string();
    assert!(error.contains("32 nodes") && error.contains("at most 31"), "{error}");
}

#[test]
fn non_loopback_http_requires_tls_and_token() {
    let loopback: HostAndPort = "127.0.0.1:8001".parse().unwrap();
    let (wildcard, remote) = ("0.0.0.0:8001".parse().unwrap(), "10.0.0.1:8001".parse().unwrap());
    let (localhost, hostname) = ("localhost:8001".parse().unwrap(), "node-1.example:8001".parse().unwrap());
    let config_with_tls = |tls| HttpConfig { tls, ..HttpConfig::default() };
    for (tls, address, is_tls, needs_token) in [
        (HttpTlsMode::Auto, &loopback, false, false),
        (HttpTlsMode::Auto, &localhost, false, false),
        (HttpTlsMode::Auto, &remote, true, true),
        (HttpTlsMode::Auto, &hostname, true, true),
        (HttpTlsMode::Auto, &wildcard, true, true),
        (HttpTlsMode::Always, &loopback, true, true),
        // Behind a proxy, every request appears to come from loopback.
        (HttpTlsMode::Never, &loopback, false, true),
        (HttpTlsMode::Never, &remote, false, true),
    ] {
        let http = config_with_tls(tls);
        assert_eq!((http.is_tls(address), http.needs_token(address)), (is_tls, needs_token), "{tls:?} {address}");
    }
    let file = "[http]\ntls = \"always\"\n[[nodes]]\nid = 1\nhttp = \"127.0.0.1:8001\"\n";
    let config = parse(file).unwrap();
    assert_eq!(config.url(&config.nodes[0]), "https://127.0.0.1:8001");
}

#[test]
fn unknown_key_error_includes_line() {
    let error = parse("\n[election]\nheartbeet_ms = 3\n").unwrap_err().to_string();
    assert!(error.contains("line 3") && error.contains("heartbeet_ms"), "{error}");
}

/// Many of these lines look correct on screen.
#[test]
fn error_names_its_position_and_cause() {
    for (line, column, cause) in [
        ("data\u{a0}= \"data\"", 5, "U+00A0"),
        ("d\0a\0t\0a\0", 9, "save the file as UTF-8"),
        ("data = “data”", 8, "U+201C"),
        ("data = \"data”", 14, "U+201D"),
        ("\u{200b}data = \"data\"", 1, "U+200B"),
        (r#"data = "C:\Users\me""#, 13, "in single quotes"),
        (r#"data = "D:\photos""#, 12, "in single quotes"),
        ("data = /srv/data", 8, "string values must be quoted"),
        ("http.upload_s = 60s", 17, "without a unit"),
        ("log.keep_mib = 1,000", 17, "or commas"),
        ("links.listen = 127.0.0.1:8001", 21, "as \"text\""),
        ("jobs.workers = \"2\"", 16, "in `jobs.workers`"),
        ("log_level = \"loud\"", 13, "unknown variant `loud`"),
        ("limits.colour = 1", 8, "`value_kib`"),
        ("jobs = { workers = 1, workers = 2 }", 23, "duplicate key"),
        ("data = \"a\"\rsecrets = \"b\"", 12, "carriage return"),
    ] {
        let error = parse(&format!("# three nodes\n{line}\n")).unwrap_err().to_string();
        assert!(error.contains(&format!("line 2, column {column}: ")) && error.contains(cause), "{line}: {error}");
    }
    parse("# a caf\u{a0}é\ndata = \"“data”\"\n").unwrap();
}

/// `--config` can name a file of secrets by mistake.
#[test]
fn error_does_not_quote_a_secret() {
    for secret in ["9f86d081884c7d659a2feaa0c55ad015", "c2VjcmV0LWtleS1ieXRlcw==", "imagecloud1abcdefgh234567"] {
        for template in ["SECRET", "# A key.\nSECRET", "key = \"SECRET\"", "key = SECRET", "kept = s3://a:SECRET@b"] {
            let error = parse(&template.replace("SECRET", secret)).unwrap_err().to_string();
            assert!(!error.contains(&secret[..12]), "{error}");
        }
    }
}

#[test]
fn error_is_one_short_line_of_text() {
    for filler in ["é", "\\n", "\\u001b[2J", "\u{1b}[2J", "\r"] {
        for template in ["TEXT", "\"TEXT\" = 1", "log_level = \"TEXT\"", "jobs.workers = \"TEXT\"", "data = \"TEXT"] {
            let text = template.replace("TEXT", &format!("{}x", filler.repeat(20_000)));
            let Err(ConfigError::Invalid { reason, .. }) = parse(&text) else { panic!("{template} with {filler:?}") };
            assert!(reason.chars().count() < 800 && !reason.contains(char::is_control), "{reason}");
        }
    }
}

#[test]
fn utf16_is_accepted_and_latin1_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("cluster.toml");
    let utf16: Vec<u8> = "\u{feff}data = \"é\"\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    std::fs::write(&path, utf16).unwrap();
    assert_eq!(ClusterConfig::load(Some(&path)).unwrap().data, Path::new("é"));
    std::fs::write(&path, b"# three nodes\ndata = \"caf\xe9\"\n").unwrap();
    let error = ClusterConfig::load(Some(&path)).unwrap_err().to_string();
    assert!(error.contains("cluster.toml") && error.contains("line 2 is not UTF-8"), "{error}");
}

#[test]
fn leading_tilde_expands_to_home_directory() {
    let config = parse("data = \"~/no such cloud\"\nsecrets = \"~\"\n").unwrap();
    let home = std::env::home_dir().unwrap();
    assert_eq!((config.data, config.secrets), (home.join("no such cloud"), Some(home.join(""))));
}

#[test]
fn missing_file_error_includes_path() {
    let error = ClusterConfig::load(Some(Path::new("no/such.toml"))).unwrap_err().to_string();
    assert!(error.contains("no/such.toml") && error.contains("--config"), "{error}");
}

#[test]
fn conflicting_values_are_rejected() {
    let error = parse("[election]\nsuspicion_ms = 30\n").unwrap_err().to_string();
    assert!(error.contains("30") && error.contains("20"), "{error}");
    let duplicate_ids = "[[nodes]]\nid = 1\nhttp = \"127.0.0.1:1\"\n[[nodes]]\nid = 1\nhttp = \"127.0.0.1:2\"\n";
    assert!(parse(duplicate_ids).unwrap_err().to_string().contains("must be unique and nonzero"));
}

/// Covers two nodes sharing an address, one node using the same address for both listeners, and `0.0.0.0` overlapping
/// another address on the same port.
#[test]
fn overlapping_addresses_are_rejected() {
    let node =
        |id: u16, http: &str, peer: &str| format!("[[nodes]]\nid = {id}\nhttp = \"{http}\"\npeer = \"{peer}\"\n");
    for (text, expected) in [
        (node(1, "127.0.0.1:1", "127.0.0.1:2") + &node(2, "127.0.0.1:3", "127.0.0.1:2"), "127.0.0.1:2 of node 2"),
        (node(1, "127.0.0.1:1", "127.0.0.1:1"), "127.0.0.1:1 of node 1"),
        (
            node(1, "0.0.0.0:1", "127.0.0.1:1"),
            "node 1's HTTP address 0.0.0.0:1 conflicts with its peer address 127.0.0.1:1",
        ),
        // Without `peer`, the peer port defaults to the HTTP port + 1000.
        (
            "[[nodes]]\nid = 1\nhttp = \"127.0.0.1:1\"\n".to_owned() + &node(2, "127.0.0.1:1001", "127.0.0.1:9"),
            "127.0.0.1:1001",
        ),
    ] {
        let error = parse(&text).unwrap_err().to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
    assert!(parse(&(node(1, "0.0.0.0:1", "0.0.0.0:2") + &node(2, "10.0.0.2:1", "10.0.0.2:2"))).is_ok());
}

#[test]
fn invalid_election_settings_are_rejected() {
    for (text, expected) in [
        ("prefer = [2, 9]", "unknown node 9 (configured nodes: 1, 2, 3)"),
        ("prefer = [2, 1, 2]", "node 2 twice"),
        ("prefer = [2]\nstrategy = \"raft\"", "strategy"),
        ("hand_over_margin = nan", "hand_over_margin"),
        ("hand_over_margin = 0.0", "hand_over_margin"),
        ("hand_over_cost = -1.0", "hand_over_cost"),
        ("hand_over_hold_s = inf", "hand_over_hold_s"),
        ("hand_over_cooldown_s = -0.5", "hand_over_cooldown_s"),
        ("disk_stall_ms = 0", "disk_stall_ms"),
    ] {
        let error = parse(&format!("[election]\n{text}\n")).unwrap_err().to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
    assert_eq!(parse("[election]\nprefer = [3, 1]\n").unwrap().election.prefer, [NodeId(3), NodeId(1)]);
}

#[test]
fn invalid_snapshot_settings_are_rejected() {
    for text in
        ["snapshot_entries = 0", "snapshot_mib = 0", "snapshot_s = nan", "snapshot_s = 0.5", "keep_mib = 99999999"]
    {
        let error = parse(&format!("[log]\n{text}\n")).unwrap_err().to_string();
        let key = text.split(' ').next().unwrap();
        assert!(error.contains(&format!("log.{key}")), "{text}: {error}");
    }
}

#[test]
fn unknown_node_error_lists_configured_nodes() {
    let error = ClusterConfig::default().node(NodeId(9)).unwrap_err().to_string();
    assert!(error.contains("1, 2, 3"), "{error}");
}

#[test]
fn mistyped_paths_are_rejected_with_their_cause() {
    for key in ["data", "secrets", "kept", "jobs.cover"] {
        for (path, cause) in [("", "empty path"), (r"D:\temp\nodes", "single quotes")] {
            let error = parse(&format!("{key} = \"{path}\"")).unwrap_err().to_string();
            assert!(error.contains(key) && error.contains(cause), "{error}");
        }
        parse(&format!(r"{key} = 'D:\temp\nodes'")).unwrap();
    }
}

#[test]
fn errors_pair_each_setting_with_its_own_value() {
    for (text, expected) in [
        ("election.suspicion_ms = 59", "suspicion_ms 59 must be at least three times heartbeat_ms 20"),
        (
            "election = { raft_heartbeat_ms = 1700, raft_election_min_ms = 1600 }",
            "heartbeat_ms 1700 must be less than election.raft_election_min_ms 1600",
        ),
        (
            "election = { raft_election_min_ms = 1600, raft_election_max_ms = 900 }",
            "min_ms 1600 must be less than election.raft_election_max_ms 900",
        ),
        ("http.connections = 3", "is 3, which is out of range; hint: use a number from 16 to 100000"),
        ("jobs.simulated_load = -1", "jobs.simulated_load must be"),
        ("links.address = 'photos.example.org'", "links.address is not a valid base URL"),
        ("links.address = 'https://photos.example.org:99999'", "invalid port number"),
        ("failures.random = maybe", "line 1, column 19"),
        ("nodes = []", "no nodes are defined"),
    ] {
        let error = parse(text).unwrap_err().to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn every_limit_is_checked_under_its_own_name() {
    let defaults = toml::Value::try_from(ClusterConfig::default()).unwrap();
    for section in ["limits", "log"] {
        for key in defaults[section].as_table().unwrap().keys() {
            let value: u64 = if key == "kept_free_mib" { 1 << 41 } else { 1 << 30 };
            let error = parse(&format!("{section}.{key} = {value}")).unwrap_err().to_string();
            assert!(error.contains(&format!("{section}.{key} is {value},")), "{error}");
        }
    }
}

#[test]
fn log_level_selects_the_filter_of_the_same_name() {
    for name in ["error", "warn", "info", "debug"] {
        let level = parse(&format!("log_level = '{name}'")).unwrap().log_level.unwrap();
        assert_eq!(log::LevelFilter::from(level).as_str().to_lowercase(), name);
    }
}
