//! Every binary generates its own shell completions and man pages, without a configuration or a cluster.

use std::fs;
use std::path::Path;

use testkit::program::{CommandOutcome, Program};

/// Each binary, one of its subcommands, and a long flag of that subcommand.
const BINARIES: [(&str, &str, &str); 3] =
    [("client", "share", "link"), ("cloud-node", "up", "detach"), ("demo", "lesson", "page")];

fn run(binary: &str, home: &Path, arguments: &str) -> CommandOutcome {
    Program::new(binary, home).words(arguments).run()
}

/// Loads `script` in Bash and returns the candidates for the last of `words`.
fn complete_in_bash(home: &Path, script: &str, words: &[&str]) -> Vec<String> {
    let (binary, last) = (words[0], words.len() - 1);
    let input = format!(
        "{script}
        COMP_WORDS=({}) COMP_CWORD={last}
        function=$(complete -p {binary} | sed 's/.*-F \\([^ ]*\\).*/\\1/')
        $function {binary} {} {}
        echo \"${{COMPREPLY[@]}}\"",
        words.join(" "),
        words[last],
        words[last - 1],
    );
    fs::write(home.join("complete.bash"), input).unwrap();
    let candidates = Program::at("bash", home).arg("complete.bash").run().expect_success();
    candidates.split_whitespace().map(str::to_owned).collect()
}

#[test]
#[cfg_attr(windows, ignore = "needs Bash")]
fn bash_completes_subcommands_and_their_flags() {
    let home = tempfile::tempdir().unwrap();
    for (binary, subcommand, flag) in BINARIES {
        let script = run(binary, home.path(), "completions bash").expect_success();
        let subcommands = complete_in_bash(home.path(), &script, &[binary, &subcommand[..1]]);
        assert!(subcommands.contains(&subcommand.to_owned()), "{binary}: {subcommands:?}");
        let flags = complete_in_bash(home.path(), &script, &[binary, subcommand, "--"]);
        assert!(flags.contains(&format!("--{flag}")), "{binary} {subcommand}: {flags:?}");
    }
}

#[test]
fn zsh_and_fish_scripts_list_subcommands_and_flags() {
    let home = tempfile::tempdir().unwrap();
    for (binary, subcommand, flag) in BINARIES {
        let zsh = [format!("#compdef {binary}\n"), format!("'{subcommand}:"), format!("--{flag}")];
        let fish = [format!("complete -c {binary} "), format!("-a \"{subcommand}\""), format!("-l {flag}")];
        for (shell, fragments) in [("zsh", zsh), ("fish", fish)] {
            let script = run(binary, home.path(), &format!("completions {shell}")).expect_success();
            for fragment in fragments {
                assert!(script.contains(&fragment), "the {shell} script of {binary} is missing {fragment:?}");
            }
        }
    }
}

#[test]
fn unknown_shell_is_a_usage_error() {
    let home = tempfile::tempdir().unwrap();
    for (binary, ..) in BINARIES {
        let CommandOutcome { code, stdout, stderr } = run(binary, home.path(), "completions csh");
        assert!(code == Some(2) && stdout.is_empty() && stderr.contains("zsh"), "{binary}: {code:?}: {stderr}");
    }
}

#[test]
fn man_pages_cover_each_binary_and_its_subcommands() {
    let home = tempfile::tempdir().unwrap();
    for (binary, subcommand, flag) in BINARIES {
        run(binary, home.path(), "manpages man/man1").expect_success();
        let read_page = |name: &str| {
            let path = home.path().join(format!("man/man1/{name}.1"));
            let page = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
            // roff escapes hyphens.
            let page = page.replace("\\-", "-");
            assert!(page.to_lowercase().contains(&format!(".th {name} 1")), "{page}");
            page
        };
        let subcommand_page = format!("{binary}-{subcommand}");
        assert!(read_page(binary).contains(&subcommand_page), "{binary}.1 does not refer to {subcommand_page}");
        assert!(read_page(&subcommand_page).contains(&format!("--{flag}")), "{subcommand_page}.1 is missing --{flag}");
    }
}

#[test]
fn unwritable_man_page_directory_is_an_error() {
    let home = tempfile::tempdir().unwrap();
    fs::write(home.path().join("file"), "").unwrap();
    for (binary, ..) in BINARIES {
        run(binary, home.path(), "manpages file/man1").expect_failure(1, "cannot write man pages to file/man1");
    }
}

#[test]
fn short_help_fits_two_screens_and_names_only_real_options() {
    let home = tempfile::tempdir().unwrap();
    for name in ["client", "cloud-node", "demo"] {
        let [short, long] = ["-h", "--help"].map(|flag| run(name, home.path(), flag).stdout);
        assert!(short.lines().count() <= 50 && short.lines().all(|line| line.chars().count() <= 80), "{short}");
        let (options, examples) = short.split_once("Examples:\n").unwrap();
        assert_eq!(examples.lines().take_while(|line| !line.is_empty()).count(), 3, "{short}");
        assert!(
            options.split_whitespace().filter(|word| word.starts_with("--")).all(|flag| long.contains(flag)),
            "{short}"
        );
    }
}
