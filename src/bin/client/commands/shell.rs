//! The arguments of `client shell`. The shell runs the other commands, so it lives above them, in [`crate::shell`].

use crate::support::identity::UserArguments;

#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  client shell
  client shell --nodes 10.0.0.1,10.0.0.2 --user alice     for all its commands
  printf 'set a 1\\nget a\\n' | client shell

Takes the commands of `client`, with or without that word. Tab completes them, Ctrl-C ends the one that runs, Ctrl-D ends the shell. Of piped \
input each line is a command; the exit code is that of the last one that failed.")]
pub struct Arguments {
    #[command(flatten)]
    pub user: UserArguments,
}
