//! `demo lesson`: five experiments with a real cluster, for people who learn how one works. Each step says what to watch for, does it, and
//! shows what the nodes answered. The verdict follows from these answers alone.
//!
//! | file | what it is |
//! |---|---|
//! | `choice` | which lessons there are, and how they are named |
//! | `notes` | a lesson as data: steps, what was seen, verdicts |
//! | `telling`, `menu` | prints lessons in a terminal; lets the user choose one there |
//! | `class`, `store` | the cluster of a lesson; access to its keys and values |
//! | `election`, `log`, `crash`, `partition`, `integration` | the lessons |

mod catalog;
mod cluster;
mod crash;
mod election;
mod integration;
mod kv;
mod log;
mod menu;
mod partition;
mod print;
mod transcript;

use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use image_cloud_base::time::unix_millis;
use image_cloud_client::web::dashboard::actions::Buttons;
use image_cloud_client::web::dashboard::lesson_panel::END;
use image_cloud_client::web::dashboard::{self, LivePage};

use crate::cluster::ClusterError;
use crate::{interrupt, run_directory, terminal};
use catalog::{Chosen, Lesson};
use cluster::Class;
use transcript::Notes;

/// The page that steps through an election, as `cargo run -p inside -- --write FILE` makes it.
const INSIDE: &str = include_str!("inside.html");

const USAGE: u8 = 2;
const UNAVAILABLE: u8 = 4;

/// Five experiments with a cluster that loses nodes and links, explained step by step
#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  demo lesson                  a menu; without a terminal, the list of lessons
  demo lesson election         who leads, and who does when that one fails
  demo lesson crash partition  two of them
  demo lesson all              all five, in less than a minute
  demo lesson crash --page     follow it in a browser, at your own pace
  demo lesson inside           one election message by message, in a browser

Exit codes: 0 all promises were kept, 1 one was not, 2 no lesson was chosen and there is no terminal for the menu, 4 no cluster, 130 \
(Ctrl-C) or 143 (SIGTERM) interrupted.")]
pub struct Arguments {
    /// Which: election, log, crash, partition, integration, all, or inside. Default: a menu.
    #[arg(value_name = "LESSON")]
    pub lessons: Vec<Chosen>,
    /// Directory of the nodes' logs. Default: runs/TIME-ID.
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,
    /// Serve a page on this machine that shows the nodes beside the lesson; each step waits until you begin it there.
    #[arg(long)]
    pub page: bool,
    /// Two nodes are killed before the first lesson begins, so that no majority survives what is done there: its promise must be broken.
    #[arg(long, hide = true)]
    pub sabotage: bool,
}

/// Gives the lessons. It needs a tokio runtime.
pub async fn run(arguments: Arguments) -> ExitCode {
    match run_lessons(&arguments).await {
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            eprintln!("demo lesson: {error:#}");
            ExitCode::from(if error.is::<ClusterError>() { UNAVAILABLE } else { 1 })
        }
    }
}

async fn run_lessons(arguments: &Arguments) -> Result<u8> {
    if catalog::wants_inside(&arguments.lessons) {
        return save_inside(arguments).map(|()| 0);
    }
    let lessons = catalog::lessons(&arguments.lessons);
    if lessons.is_empty() && !(terminal::is_watched() && std::io::stdin().is_terminal()) {
        print::list();
        eprintln!("demo lesson: name a lesson; only a terminal gets a menu");
        return Ok(USAGE);
    }
    let signals = interrupt::listen().context("cannot listen to Ctrl-C")?;
    print::introduction();
    let lessons_or_menu =
        async { if lessons.is_empty() { menu::serve(arguments).await } else { give(&lessons, arguments).await } };
    // However the lessons end, dropping their future ends their cluster.
    match signals.run_until_interrupted(lessons_or_menu).await {
        Ok(are_kept) => Ok(u8::from(!are_kept?)),
        Err(signal) => Ok(signal.exit_code()),
    }
}

/// Writes the page that steps through an election, and says where it is.
fn save_inside(arguments: &Arguments) -> Result<()> {
    let run_id = run_directory::run_id(unix_millis(), std::process::id());
    let file = run_directory::create(arguments.out.as_deref(), &run_id)?.join("inside.html");
    std::fs::write(&file, INSIDE).with_context(|| format!("cannot write {}", file.display()))?;
    print::inside(&std::path::absolute(&file).unwrap_or(file));
    Ok(())
}

/// Gives the lessons one after the other, each with a cluster of its own. Returns whether all promises were kept.
async fn give(lessons: &[Lesson], arguments: &Arguments) -> Result<bool> {
    let run_id = run_directory::run_id(unix_millis(), std::process::id());
    let directory = run_directory::create(arguments.out.as_deref(), &run_id)?;
    let mut given: Vec<Notes> = Vec::new();
    let mut page: Option<LivePage> = None;
    for (place, lesson) in lessons.iter().enumerate() {
        let logs = directory.join(lesson.name());
        std::fs::create_dir_all(&logs).with_context(|| format!("cannot make {}", logs.display()))?;
        let mut class = match Class::open(&run_id, &logs).await {
            Err(error) if !given.is_empty() => {
                print::summary(&given);
                return Err(error);
            }
            class => class?,
        };
        if arguments.sabotage && given.is_empty() {
            class.sabotage()?;
        }
        let settings = class.own.client_settings(0);
        match &mut page {
            Some(page) => page.turn_to(settings)?,
            None if arguments.page => {
                let opened = dashboard::open(dashboard::PORT, settings, None, Buttons::None)?;
                print::page(&opened.address);
                page = Some(opened);
            }
            None => {}
        }
        let board = page.as_ref().map(|page| page.board.clone());
        let mut notes = Notes::new(*lesson, print::tell, board);
        let (class, steps) = (&mut class, &mut notes);
        let result = match lesson {
            Lesson::Election => election::give(class, steps).await,
            Lesson::Log => log::give(class, steps).await,
            Lesson::Crash => crash::give(class, steps).await,
            Lesson::Partition => partition::give(class, steps).await,
            Lesson::Integration => integration::give(class, steps).await,
        };
        if let Err(error) = result {
            notes.broken(format!("{error:#}. The nodes' logs are in {}", logs.display()));
        }
        let is_last = place + 1 == lessons.len();
        notes.wait(if is_last { END } else { "Next lesson" }).await;
        given.push(notes);
    }
    print::summary(&given);
    Ok(given.iter().all(Notes::is_kept))
}
