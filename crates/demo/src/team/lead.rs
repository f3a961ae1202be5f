//! `--machines`: gathers the assistants, starts the load on all machines together, and merges their records.
//!
//! This machine is the *lead*, and those that run `--assist` are its *assistants*. They communicate by posting their
//! states on a shared [`Board`]. Each machine's record (the files of its run) is one *part* of the merged run.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use futures::future::join_all;
use image_cloud_base::cli::ShellSyntax;
use image_cloud_base::exit_code;
use image_cloud_base::task::spawn_blocking;
use image_cloud_base::time::{now, unix_millis};

use super::board::{Board, LIVE_AGE, check_release, tick};
use super::plan::{Plan, images_checksum};
use super::post::{AssistantState, LeadState, MachineId, Role};
use super::{print_status, transfer, without_hint};
use crate::analyze::run_analysis::report_of;
use crate::console::interrupt::{ShutdownSignal, ShutdownSignalWatcher};
use crate::format::printable;
use crate::load::generator_limits::GeneratorLimitHit;
use crate::merge::combine::MergedRun;
use crate::record::earlier_run::{self, PARTS_DIRECTORY};
use crate::record::manifest::RunManifest;
use crate::record::run_directory;
use crate::record::run_record::RunRecord;
use crate::run::arguments::DemoArguments;
use crate::run::nodes_down::NodesDown;
use crate::run::setup::{PreparedLoadTest, SetupError, prepare_run};
use crate::run::{FinishedRun, announce_replacement, exit_code};

/// How long the lead waits for its assistants without `--wait`.
const DEFAULT_WAIT: Duration = Duration::from_secs(120);
/// The time from announcing the start to starting. It lets every assistant read the announcement several times.
const COUNTDOWN: Duration = Duration::from_millis(1500);

/// Leads one run, and returns its exit code.
pub async fn lead(arguments: &DemoArguments, signals: &ShutdownSignalWatcher) -> Result<u8> {
    let board = match signals.run_until_interrupted(claim_board(arguments)).await {
        Ok(board) => board?,
        Err(signal) => return Ok(signal.exit_code()),
    };
    let run_id = run_directory::run_id(unix_millis(), std::process::id());
    let directory = run_directory::create(arguments.out.as_deref(), &run_id)?;
    let mut lead = Lead { directory, board: board.clone(), assistants: Vec::new() };
    let parts_directory = lead.directory.join(PARTS_DIRECTORY);
    update_post(&board, |state| state.parts = parts_directory.display().to_string());

    // This future tells the assistants about an interrupt. The run must then continue to collect their records, so the
    // future never completes: otherwise, `select!` would cancel the run.
    let pass_on_interrupt = async {
        let forever = std::future::pending::<()>();
        let _signal = signals.run_until_interrupted(forever).await;
        update_post(&board, |state| state.is_interrupted = true);
        std::future::pending().await
    };
    let collected: Result<Option<CollectedRecords>> = tokio::select! {
        biased;
        never = pass_on_interrupt => never,
        collected = lead.run(arguments, signals) => collected,
    };
    board.state.lock().is_transferring = false;
    let run_end = collected.and_then(|records| {
        let Some(records) = records else { return Ok(RunEnd::InterruptedBeforeStart) };
        let exit_code = lead.publish_report(records, &run_id, arguments)?;
        Ok(RunEnd::Reported { exit_code })
    });

    // Tell the assistants how the run ended.
    let outcome = match &run_end {
        Ok(_) => Ok(()),
        Err(error) => Err(format!("{error:#}")),
    };
    update_post(&board, |state| {
        state.outcome = Some(outcome);
        state.is_interrupted = signals.received().is_some();
    });
    // If this fails, the assistants still notice that the lead has stopped posting.
    let _ = board.flush().await;
    match run_end? {
        RunEnd::Reported { exit_code } => Ok(exit_code),
        RunEnd::InterruptedBeforeStart => Ok(signals.received().map_or(exit_code::FAILURE, ShutdownSignal::exit_code)),
    }
}

enum RunEnd {
    Reported { exit_code: u8 },
    InterruptedBeforeStart,
}

/// Posts the plan, unless another run of the team is in progress.
async fn claim_board(arguments: &DemoArguments) -> Result<Arc<Board>> {
    let board = Board::connect(&arguments.resolve()?, arguments.team.as_ref()).await?;
    // The post of a lead that was just killed still looks live, so wait long enough for such a post to expire.
    let deadline = now() + LIVE_AGE + Duration::from_secs(1);
    while let Some(other) = board.live_posts().into_iter().find(|received| received.post.is_lead) {
        if now() > deadline {
            bail!(SetupError::Unavailable(format!(
                "machine {} is already leading a run on this cluster; hint: wait for it, or add the same --team NAME \
                 on each of your machines",
                other.post.name
            )));
        }
        tick().await;
    }
    board.state.lock().role = Role::Lead(LeadState { plan: Plan::new(arguments), ..LeadState::default() });
    Ok(board)
}

/// Changes the state that the lead posts.
fn update_post(board: &Board, change: impl FnOnce(&mut LeadState)) {
    if let Role::Lead(state) = &mut board.state.lock().role {
        change(state);
    }
}

struct Lead {
    board: Arc<Board>,
    directory: PathBuf,
    assistants: Vec<Assistant>,
}

struct Assistant {
    id: MachineId,
    /// The machine's number and name, e.g. `2-laptop`.
    label: String,
}

struct CollectedRecords {
    own: FinishedRun,
    /// Each assistant's record, or the reason why it is missing, in the order of [`Lead::assistants`].
    from_assistants: Vec<Result<RunRecord>>,
}

/// An assistant whose record is missing.
struct LostMachine<'a> {
    label: &'a str,
    cause: String,
}

impl Lead {
    /// Returns this machine's run and the assistants' records, or `None` after an interrupt before the start.
    async fn run(
        &mut self,
        arguments: &DemoArguments,
        signals: &ShutdownSignalWatcher,
    ) -> Result<Option<CollectedRecords>> {
        let Ok(started) = signals.run_until_interrupted(self.start(arguments)).await else { return Ok(None) };
        let (mut prepared, manifest, nodes_down) = started?;
        let own = FinishedRun::send_and_record(manifest, &mut prepared, signals, nodes_down).await?;
        prepared.progress.end();

        // The load may have delayed the assistants' posts, so restart the timeout after which they count as lost.
        self.board.restart_loss_timeout();
        print_status("collecting the records of the other machines");
        // A transfer must not compete with the load of a slower machine.
        while self.assistants.iter().any(|assistant| self.is_still_sending_load(assistant)) {
            tick().await;
        }
        self.board.state.lock().is_transferring = true;
        let transfers = self.assistants.iter().map(|assistant| self.fetch_record(assistant.id, &assistant.label));
        let from_assistants = join_all(transfers).await;
        Ok(Some(CollectedRecords { own, from_assistants }))
    }

    /// Prepares this machine's share and waits for the assistants. Returns at the moment when all machines start.
    async fn start(&mut self, arguments: &DemoArguments) -> Result<(PreparedLoadTest, RunManifest, NodesDown)> {
        let plan = Plan::new(arguments);
        let own_index = 0;
        let mut share = plan.arguments_for(arguments, own_index)?;
        let own_label = format!("1-{}", self.board.name);
        share.out = Some(self.directory.join(part_path(&own_label)));
        print_status(&format!("this is machine 1 of {}; its share of the load follows", plan.machines));
        let (prepared, mut manifest) = prepare_run(share.resolve()?).await?;
        manifest.spec = arguments.shared_options().into();

        let team_flag = arguments.team.as_ref().map(|name| format!(" --team {name}")).unwrap_or_default();
        let hint = format!("run `demo --attach --assist{team_flag}` on each other machine");
        self.gather(plan.machines as usize, arguments.wait.unwrap_or(DEFAULT_WAIT), &hint).await?;
        self.wait_until_ready(&images_checksum(&prepared.images)).await?;

        // Remove an earlier run from the directory, but keep the part that this machine has just prepared.
        announce_replacement(&self.directory, &prepared);
        let node_logs_to_keep = 0;
        earlier_run::remove(&self.directory, node_logs_to_keep, Some(&prepared.directory));
        let nodes_down = NodesDown::begin(&prepared).await?;
        let start = now() + COUNTDOWN;
        self.board.state.lock().load_starts_at = Some(start);
        tokio::time::sleep(start.since(now())).await;
        Ok((prepared, manifest, nodes_down))
    }

    /// Accepts assistants until there are `machines` machines, including this one.
    async fn gather(&mut self, machines: usize, timeout: Duration, hint: &str) -> Result<()> {
        let deadline = now() + timeout;
        let seconds = timeout.as_secs_f64();
        let wait_notice = format!("; waiting up to {seconds} s: {hint}");
        print_status(&format!("1 of {machines} machines has arrived{wait_notice}"));
        while self.machine_count() < machines {
            let arrived = self.machine_count();
            let posts: Vec<_> = self.board.live_posts().into_iter().map(|received| received.post).collect();
            for post in &posts {
                check_release(post)?;
            }
            if let Some(post) = posts.iter().find(|post| self.is_new_offer(post.id)) {
                let number = arrived + 1;
                update_post(&self.board, |state| state.assistants.push(post.id));
                self.assistants.push(Assistant { id: post.id, label: format!("{number}-{}", post.name) });
                let suffix = if number < machines { &wait_notice } else { "" };
                print_status(&format!("{number} of {machines} machines have arrived, now {}{suffix}", post.name));
            } else if now() >= deadline {
                bail!(SetupError::Unavailable(format!(
                    "only {arrived} of {machines} machines arrived within {seconds} s; hint: {hint}, or raise --wait"
                )));
            }
            tick().await;
        }
        Ok(())
    }

    /// Returns the number of machines so far, including this one.
    fn machine_count(&self) -> usize {
        self.assistants.len() + 1
    }

    fn is_new_offer(&self, id: MachineId) -> bool {
        let is_accepted = self.assistants.iter().any(|assistant| assistant.id == id);
        !is_accepted && matches!(self.state_of(id), Ok(AssistantState::Offered))
    }

    async fn wait_until_ready(&self, own_checksum: &str) -> Result<()> {
        while !self.are_all_ready(own_checksum)? {
            tick().await;
        }
        Ok(())
    }

    /// Returns whether all assistants are ready to start. Fails if any of them cannot take part.
    fn are_all_ready(&self, own_checksum: &str) -> Result<bool, SetupError> {
        let mut all_ready = true;
        for Assistant { id, label } in &self.assistants {
            let state = self
                .state_of(*id)
                .map_err(|cause| SetupError::Unavailable(format!("machine {label} cannot join the run: {cause}")))?;
            if let AssistantState::Ready { images_checksum } = &state
                && images_checksum != own_checksum
            {
                return Err(SetupError::Usage(format!(
                    "machine {label} has different images; hint: give every machine the same files with --images DIR"
                )));
            }
            if state == AssistantState::Offered {
                all_ready = false;
            }
        }
        Ok(all_ready)
    }

    /// An assistant stays in the `Ready` state until it has sent its whole load.
    fn is_still_sending_load(&self, assistant: &Assistant) -> bool {
        matches!(self.state_of(assistant.id), Ok(AssistantState::Ready { .. }))
    }

    /// Returns the state of an assistant. Fails with the cause if the assistant has failed or is gone.
    fn state_of(&self, id: MachineId) -> Result<AssistantState> {
        match self.board.find(id).map(|received| received.post.role) {
            Some(Role::Assistant { state: AssistantState::Failed(cause), .. }) => Err(anyhow!("{}", printable(&cause))),
            Some(Role::Assistant { lead, state }) if lead == self.board.id => Ok(state),
            _ => Err(anyhow!("it stopped responding")),
        }
    }

    /// Copies an assistant's record to this machine and reads it.
    async fn fetch_record(&self, id: MachineId, label: &str) -> Result<RunRecord> {
        if self.state_of(id)? != AssistantState::Finished {
            bail!("it did not finish");
        }
        let directory = self.directory.join(part_path(label));
        let copied = transfer::collect(&self.board, id, &directory).await;
        // Stop asking the assistant for more data, whether or not the copy succeeded.
        update_post(&self.board, |state| {
            state.wanted.remove(&id);
        });

        let record = match copied {
            Ok(()) => read_record(directory.clone()).await,
            Err(error) => Err(error),
        };
        if record.is_ok() {
            update_post(&self.board, |state| {
                state.collected.insert(id);
            });
        } else {
            // The copy is incomplete or damaged. The assistant still has the original.
            let _ = std::fs::remove_dir_all(&directory);
        }
        record
    }

    /// Merges the records, publishes the report and returns the exit code. If a record is missing, it publishes a
    /// partial report and then fails.
    fn publish_report(&self, collected: CollectedRecords, run_id: &str, arguments: &DemoArguments) -> Result<u8> {
        let FinishedRun { record: own_record, write_result: own_write_result, interrupted_by, all_recovered } =
            collected.own;
        let mut records = vec![own_record];
        let mut lost = Vec::new();
        for (Assistant { label, .. }, part) in self.assistants.iter().zip(collected.from_assistants) {
            match part {
                Ok(record) => records.push(record),
                Err(error) => lost.push(LostMachine { label, cause: without_hint(&format!("{error:#}")) }),
            }
        }
        let paths: Vec<String> = records.iter().map(|record| record.directory.display().to_string()).collect();
        // The report names each machine by its directory, so shorten that to the machine's label.
        for record in &mut records {
            record.directory = record.directory.file_name().unwrap_or_default().into();
        }

        let own_record = &records[0];
        let assistant_records = &records[1..];
        let mut merged = MergedRun::started_together(own_record, assistant_records, run_id);
        complete_manifest(&mut merged.manifest, &own_record.manifest, arguments, &lost);
        let (merged_record, merged_write_result) = merged.write(&self.directory)?;
        let report = report_of(&merged_record);
        let write_result = own_write_result.and(merged_write_result);
        FinishedRun { record: merged_record, write_result, interrupted_by, all_recovered }
            .publish(&report, arguments)?;

        if !lost.is_empty() {
            return Err(lost_machines_error(&lost, &paths));
        }
        if let Some(signal) = interrupted_by {
            return Ok(signal.exit_code());
        }
        // An interrupt that came after this machine finished its load may still have stopped a slower machine.
        if report.run.partial {
            return Ok(ShutdownSignal::Interrupted.exit_code());
        }
        Ok(exit_code(arguments, &report, all_recovered))
    }
}

async fn read_record(directory: PathBuf) -> Result<RunRecord> {
    let read_result = spawn_blocking(move || RunRecord::read(&directory)).await?;
    Ok(read_result?)
}

/// Adds what a merge cannot derive from the machines' shares: the options of the whole run, and the lost machines.
fn complete_manifest(merged: &mut RunManifest, own: &RunManifest, arguments: &DemoArguments, lost: &[LostMachine<'_>]) {
    merged.spec = own.spec.clone();
    merged.command = own.command.clone();
    merged.not_reproduced = own.not_reproduced.clone();
    merged.thresholds = arguments.threshold.iter().map(|threshold| threshold.expression.clone()).collect();
    merged.run.verify = arguments.verify.to_string();
    merged.inherited_conditions.set("verify", arguments.verify);
    // The requested rate describes the merged run only if no machine's share is missing.
    if lost.is_empty() {
        merged.run.rate = arguments.rate;
    } else {
        merged.run.partial = true;
    }
    for machine in lost {
        merged.generator_limits.push(GeneratorLimitHit::machine_lost(machine.label, &machine.cause));
    }
}

/// Explains how to merge the missing records manually with those in `paths`.
fn lost_machines_error(lost: &[LostMachine<'_>], paths: &[String]) -> anyhow::Error {
    let causes: Vec<String> = lost.iter().map(|machine| format!("{} ({})", machine.label, machine.cause)).collect();
    let quoted_paths: Vec<_> = paths.iter().map(|path| ShellSyntax::NATIVE.quote(path)).collect();
    anyhow!(
        "the report lacks the requests of machine {}; hint: unless its demo was killed, copy its run directory here, \
         and run `demo merge {} DIR`",
        causes.join(" and "),
        quoted_paths.join(" ")
    )
}

fn part_path(label: &str) -> PathBuf {
    Path::new(PARTS_DIRECTORY).join(label)
}

#[cfg(test)]
mod assistant_tests;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_names_each_lost_machine_and_the_runs_to_merge() {
        let lost =
            [("b", "killed"), ("c", "disk full")].map(|(label, cause)| LostMachine { label, cause: cause.to_owned() });
        let text = lost_machines_error(&lost, &["a".to_owned(), "d".to_owned()]).to_string();
        assert!(text.contains("machine b (killed) and c (disk full);"), "{text}");
        assert!(text.ends_with("`demo merge a d DIR`"), "{text}");
    }
}
