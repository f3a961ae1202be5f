use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::*;

const NAMES: [&str; 7] = ["a.png", "A.png", "a-2.png", "A-2.png", "a-3.png", "a-2-2.png", "b.jpg"];

/// A directory whose files are numbers. Names with the same number are links.
struct Disk {
    ignores_case: bool,
    occupants: BTreeMap<String, Occupant<u32>>,
}

impl Disk {
    fn key(&self, path: &Path) -> String {
        let name = path.to_str().unwrap();
        if self.ignores_case { name.to_lowercase() } else { name.to_owned() }
    }

    fn get(&self, path: &Path) -> Occupant<u32> {
        self.occupants.get(&self.key(path)).copied().unwrap_or(Occupant::Nothing)
    }

    fn set(&mut self, path: &Path, occupant: Occupant<u32>) {
        self.occupants.insert(self.key(path), occupant);
    }
}

#[test]
fn result_gets_the_lowest_number_that_destroys_no_input_and_no_other_result() {
    const INPUTS: [u32; 2] = [0, 1];
    const OTHER_FILES: [u32; 2] = [2, 3];
    for seed in 0..500 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut disk = Disk { ignores_case: rng.random(), occupants: BTreeMap::new() };
        for name in NAMES {
            let occupants = [Occupant::Nothing, Occupant::Other, Occupant::File(rng.random_range(0..4))];
            disk.set(Path::new(name), *occupants.choose(&mut rng).unwrap());
        }
        let is_forced = rng.random();
        let mut names = NameAllocator::new(if is_forced { OverwritePolicy::Replace } else { OverwritePolicy::Refuse });
        for input in INPUTS {
            names.protect(input);
        }
        for result in 100..110 {
            let wanted = Path::new(NAMES.choose(&mut rng).unwrap());
            let is_expendable = |path: &PathBuf| match disk.get(path) {
                Occupant::File(file) => is_forced && OTHER_FILES.contains(&file),
                occupant => occupant == Occupant::Nothing,
            };
            let expected = (1..100).map(|number| numbered_path(wanted, number)).find(is_expendable).unwrap();
            assert_eq!(names.allocate(wanted, |path| disk.get(path)), expected, "seed {seed}");
            disk.set(&expected, Occupant::File(result));
            names.protect(result);
        }
    }
}

#[test]
fn each_namesake_costs_one_lookup() {
    let mut names = NameAllocator::<u32>::new(OverwritePolicy::Refuse);
    for number in 1..50 {
        names.allocate(Path::new("a.png"), |path| {
            assert_eq!(path, numbered_path(Path::new("a.png"), number));
            Occupant::Nothing
        });
    }
}
