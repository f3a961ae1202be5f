//! The plan of a run from several machines, and each machine's share of it.
//!
//! The lead (the first machine) publishes its options as a plan. Every machine combines the plan with its own local
//! options, such as paths, to get the run that it performs.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::load::input_images::InputImage;
use crate::load::load_shape::MachineShare;
use crate::run::arguments::DemoArguments;
use crate::run::setup::SetupError;
use crate::run::value_parsers::MAX_CLIENTS;

/// The longest duration that a plan may set for any option.
const MAX_TIME: Duration = Duration::from_secs(24 * 3600);

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Plan {
    pub machines: u32,
    /// The options that apply to all machines. See [`DemoArguments::shared_options`].
    spec: Map<String, Value>,
    /// The sweep (a series of runs) to which this run belongs, if any.
    pub sweep_id: Option<String>,
    /// Whether another run of the sweep follows.
    pub more_runs: bool,
}

impl Plan {
    pub fn new(arguments: &DemoArguments) -> Plan {
        let mut options = arguments.shared_options();
        // The plan must fit in a small message, so it omits the thresholds, which only the lead needs. Deserialization
        // requires that field, so it is emptied instead of removed.
        options.insert("threshold".to_owned(), Value::Array(Vec::new()));
        // The assistants do not need the configured node settings either.
        options.remove("configured");
        Plan {
            machines: arguments.machines.unwrap_or(1),
            spec: options,
            sweep_id: arguments.sweep_id.clone(),
            more_runs: arguments.more_runs,
        }
    }

    /// Returns the run of the machine at `index`, where the lead is at 0. `own_arguments` is that machine's command
    /// line.
    pub fn arguments_for(&self, own_arguments: &DemoArguments, index: u32) -> Result<DemoArguments, SetupError> {
        let mut arguments = DemoArguments::from_parts(self.spec.clone(), own_arguments.local_options())?;
        // Even if the plan is inconsistent, the number of machines must include the one at `index`.
        let machines = self.machines.max(index + 1);

        // The plan may come from another machine, so this machine's argument parser has not checked it.
        let times = [arguments.duration, arguments.fail_for, arguments.warm_up, arguments.ramp, arguments.timeout];
        // Each machine needs at least one client.
        let are_clients_in_range = (machines..=MAX_CLIENTS).contains(&arguments.clients);
        let are_times_in_range = times.iter().flatten().all(|time| *time <= MAX_TIME);
        if !are_clients_in_range || !are_times_in_range {
            return Err(SetupError::Usage("the run's options are out of range; hint: check the first machine".into()));
        }
        arguments.share = Some(MachineShare { index, machines, all_clients: arguments.clients });
        Ok(arguments)
    }
}

/// Returns a checksum that is equal on machines that send the same images.
pub fn images_checksum(images: &[InputImage]) -> String {
    let mut hasher = blake3::Hasher::new();
    for image in images {
        hasher.update(image.name.as_bytes());
        hasher.update(blake3::hash(&image.bytes).as_bytes());
    }
    hasher.finalize().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::verification_workers::ResponseVerifyMode;
    use crate::record::settings::RunConditions;
    use crate::run::arguments::DemoArguments;
    use crate::run::resolve::RunPlan;
    use crate::test_fixtures::parse_arguments;

    fn parse(line: &str) -> DemoArguments {
        parse_arguments(&Vec::from_iter(line.split_whitespace().chain(["--attach=h:1"])))
    }

    const LINE: &str = "--machines 3 -c 10 -r 50 -d 90s --op label --placement single --verify 30 --warm-up 1.5s \
                        --ramp 2s --arrivals poisson --timeout 250ms --images photos --out runs/a --seed 99";

    #[test]
    fn assistant_gets_the_leads_settings_and_its_own_share() {
        let lead = parse(LINE);
        let shares =
            [0, 1, 2].map(|index| Plan::new(&lead).arguments_for(&parse(""), index).unwrap().resolve().unwrap());
        let sizes = shares.each_ref().map(|share| (share.arguments.clients, share.arguments.rate.unwrap()));
        assert_eq!(sizes, [(4, 20.0), (3, 15.0), (3, 15.0)]);
        let [.., RunPlan { arguments, seed, .. }] = &shares;
        let conditions = |arguments: &DemoArguments| RunConditions::new(arguments, &[]);
        assert_eq!(conditions(arguments), conditions(&lead));
        assert_eq!((*seed, arguments.op, arguments.verify), (99, lead.op, ResponseVerifyMode::Sample(10)));
        assert_eq!((&arguments.images, &arguments.out), (&None, &None));
    }

    #[test]
    fn plan_cannot_set_paths_or_exceed_limits() {
        let mut plan = Plan::new(&parse(LINE));
        plan.spec.extend(["out", "images", "attach"].map(|name| (name.into(), "/tmp".into())));
        let DemoArguments { out, images, attach, .. } = plan.arguments_for(&parse(""), 1).unwrap();
        assert_eq!((out, images, attach), (None, None, vec!["h:1".to_owned()]));
        plan.spec["clients"] = u32::MAX.into();
        assert!(plan.arguments_for(&parse(""), 1).is_err());
    }
}
