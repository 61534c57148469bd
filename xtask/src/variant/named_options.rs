//! Applies and checks the named options of a variant. Each protocol lists its own.

use super::{Options, sets_quorums};
use consensus_core::runtime::Runnable;
use consensus_node::{Registry as _, Shipped, Visitor, node::apply_options};
use std::any::Any;

/// Sets the options of a variant in the options of the protocol `A`.
///
/// # Errors
/// A message that names an option or a value that `A` does not have.
pub(crate) fn apply<A: Runnable>(options: &Options, target: &mut A::Options) -> Result<(), String> {
    reset_conflicting(options, target);
    apply_options::<A>(options, target)
}

/// Resets the fields of `target` that the simulator may have drawn, and that contradict `options`.
fn reset_conflicting(options: &Options, target: &mut dyn Any) {
    let resets_quorums = sets_quorums(options);
    if let Some(target) = target.downcast_mut::<paxos::Options>() {
        if resets_quorums {
            (target.phase1, target.phase2) = (None, None);
        }
        if options.keys().any(|name| name.starts_with("backoff_") || name == "sticky") {
            // These refine the default policy unless `backoff` names another, never a drawn one.
            target.backoff = paxos::Options::default().backoff;
        }
    } else if let Some(target) = target.downcast_mut::<multipaxos::Options>() {
        if resets_quorums {
            (target.phase1, target.phase2, target.learners) = (None, None, 0);
        }
    } else if let Some(target) = target.downcast_mut::<raft::Options>()
        && options.get("check_quorum").is_some_and(|value| value == "off")
    {
        // A lease requires the quorum check.
        target.lease_percent = None;
    }
}

/// Checks that an algorithm has these options and values.
pub(super) fn check(algorithm: &str, options: &Options) -> Result<(), String> {
    struct OptionChecker<'a>(&'a Options, Result<(), String>);
    impl Visitor for OptionChecker<'_> {
        fn visit<A: Runnable>(&mut self) {
            self.1 = apply::<A>(self.0, &mut A::Options::default());
        }
    }
    let mut check = OptionChecker(options, Ok(()));
    match Shipped::named(algorithm, &mut check) || options.is_empty() {
        true => check.1,
        false => Err(format!("{algorithm} has no options")),
    }
}

/// Whether a value is the default choice of an option.
pub(super) fn is_default(algorithm: &str, option: &str, value: &str) -> bool {
    struct DefaultChoiceFinder<'a>(&'a str, Option<&'static str>);
    impl Visitor for DefaultChoiceFinder<'_> {
        fn visit<A: Runnable>(&mut self) {
            let mut named_options = A::named_options().into_iter();
            let option = named_options.find(|option| option.name() == self.0);
            self.1 = option.and_then(|option| option.default_choice());
        }
    }
    let mut default_finder = DefaultChoiceFinder(option, None);
    Shipped::named(algorithm, &mut default_finder);
    default_finder.1 == Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_choice_is_the_default_and_all_choices_differ() {
        struct OptionChecker;
        impl Visitor for OptionChecker {
            fn visit<A: Runnable>(&mut self) {
                let named_options = A::named_options();
                for option in
                    named_options.iter().filter(|option| option.default_choice().is_some())
                {
                    let name = option.name();
                    let mut seen_debug_texts = vec![format!("{:?}", A::Options::default())];
                    for (index, choice) in option.values().split('|').enumerate() {
                        let mut options = A::Options::default();
                        consensus_core::options::apply::<A>(&mut options, [(name, choice)])
                            .expect(choice);
                        let debug_text = format!("{options:?}");
                        assert_eq!(
                            seen_debug_texts.contains(&debug_text),
                            index == 0,
                            "{name}={choice}"
                        );
                        seen_debug_texts.push(debug_text);
                    }
                }
            }
        }
        Shipped::each(&mut OptionChecker);
    }
}
