use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::*;

const NAMES: [&str; 7] = ["a.png", "A.png", "a-2.png", "A-2.png", "a-3.png", "a-2-2.png", "b.jpg"];

struct Disk {
    ignores_case: bool,
    occupants: BTreeMap<String, Occupant>,
}

impl Disk {
    fn key(&self, path: &Path) -> String {
        let name = path.to_str().unwrap();
        if self.ignores_case { name.to_lowercase() } else { name.to_owned() }
    }

    fn get(&self, path: &Path) -> Occupant {
        self.occupants.get(&self.key(path)).copied().unwrap_or(Occupant::Nothing)
    }

    fn set(&mut self, path: &Path, occupant: Occupant) {
        self.occupants.insert(self.key(path), occupant);
    }
}

#[test]
fn result_gets_the_lowest_number_that_destroys_no_input_and_no_other_result() {
    for seed in 0..500 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut disk = Disk { ignores_case: rng.random(), occupants: BTreeMap::new() };
        for name in NAMES {
            let occupants = [Occupant::Nothing, Occupant::Protected, Occupant::UnrelatedFile];
            disk.set(Path::new(name), *occupants.choose(&mut rng).unwrap());
        }
        let is_forced = rng.random();
        let mut names = NameAllocator::new(if is_forced { OverwritePolicy::Replace } else { OverwritePolicy::Refuse });
        for _ in 0..10 {
            let wanted = Path::new(NAMES.choose(&mut rng).unwrap());
            let is_expendable = |path: &PathBuf| match disk.get(path) {
                Occupant::UnrelatedFile => is_forced,
                occupant => occupant == Occupant::Nothing,
            };
            let expected = (1..100).map(|number| numbered_path(wanted, number)).find(is_expendable).unwrap();
            assert_eq!(names.allocate(wanted, |path| disk.get(path)), expected, "seed {seed}");
            disk.set(&expected, Occupant::Protected);
        }
    }
}

#[test]
fn each_namesake_costs_one_lookup() {
    let mut names = NameAllocator::new(OverwritePolicy::Refuse);
    for number in 1..50 {
        names.allocate(Path::new("a.png"), |path| {
            assert_eq!(path, numbered_path(Path::new("a.png"), number));
            Occupant::Nothing
        });
    }
}
