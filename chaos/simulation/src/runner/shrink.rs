//! Finds the few steps that a failure needs, by delta debugging (Zeller and Hildebrandt, 2002).

/// Each attempt runs a whole seed.
const MAX_ATTEMPTS: usize = 80;

/// Leaves out ever smaller runs of steps, as long as the rest still fails.
pub(super) fn minimize(
    mut steps: Vec<usize>,
    mut fails: impl FnMut(&[usize]) -> bool,
) -> Vec<usize> {
    let mut attempts = 0;
    let mut length = steps.len();
    while length > 0 {
        // A failure rarely needs the last steps, and those can go without changing the others' timing.
        let mut end = steps.len();
        while end > 0 && attempts < MAX_ATTEMPTS {
            let start = end.saturating_sub(length);
            let fewer = [&steps[..start], &steps[end..]].concat();
            attempts += 1;
            if fails(&fewer) {
                steps = fewer;
            }
            end = start;
        }
        length = if length == 1 { 0 } else { length.min(steps.len()).div_ceil(2) };
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::minimize;

    #[test]
    fn only_the_steps_that_a_failure_needs_remain() {
        for needed in [vec![], vec![0], vec![59], vec![3, 17, 41]] {
            let fails = |steps: &[usize]| needed.iter().all(|step| steps.contains(step));
            assert_eq!(minimize((0..60).collect(), fails), needed);
        }
    }
}
