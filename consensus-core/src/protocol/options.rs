//! Protocol options by name, such as `reads=lease`. Flags, scenarios, node files and programs all
//! use this form. Each algorithm lists its options in [`Algorithm::named_options`].

#[doc(hidden)]
pub use super::cluster_settings::{PERMANENT_SETTINGS, conflicting_setting};

use crate::{Algorithm, quantity, service::locks::LockPolicy};
use alloc::{
    format,
    string::{String, ToString as _},
    vec::Vec,
};
use core::{fmt, time::Duration};

/// One option of a protocol whose options have the type `O`.
pub struct NamedOption<O> {
    name: &'static str,
    setter: Setter<O>,
    requirement: Option<Requirement<O>>,
    /// Another option, and the choice that this one selects for it.
    implied_choice: Option<(&'static str, &'static str)>,
}

/// A condition on the other options, and its description.
type Requirement<O> = (&'static str, fn(&O) -> bool);

enum Setter<O> {
    Choice(&'static str, fn(&mut O, &str)),
    Number(fn(&mut O, usize)),
    Percent(fn(&mut O, u8)),
    Bytes(fn(&mut O, usize)),
    Time(fn(&mut O, Duration)),
}

impl<O> fmt::Debug for NamedOption<O> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.name, self.values())
    }
}

impl<O> NamedOption<O> {
    const fn new(name: &'static str, setter: Setter<O>) -> Self {
        Self { name, setter, requirement: None, implied_choice: None }
    }

    /// One of `choices`, which are separated by `|` and begin with the default.
    ///
    /// `set_value` must assign every field that the choice determines, including those that keep their
    /// default: in the simulator it overrides options that were drawn at random.
    #[must_use]
    pub const fn choice(
        name: &'static str,
        choices: &'static str,
        set_value: fn(&mut O, &str),
    ) -> Self {
        Self::new(name, Setter::Choice(choices, set_value))
    }

    /// A whole number.
    #[must_use]
    pub const fn number(name: &'static str, set_value: fn(&mut O, usize)) -> Self {
        Self::new(name, Setter::Number(set_value))
    }

    /// A whole number from 0 to 100.
    #[must_use]
    pub const fn percent(name: &'static str, set_value: fn(&mut O, u8)) -> Self {
        Self::new(name, Setter::Percent(set_value))
    }

    /// A [size](quantity::size).
    #[must_use]
    pub const fn bytes(name: &'static str, set_value: fn(&mut O, usize)) -> Self {
        Self::new(name, Setter::Bytes(set_value))
    }

    /// A [duration](quantity::duration) above zero.
    #[must_use]
    pub const fn time(name: &'static str, set_value: fn(&mut O, Duration)) -> Self {
        Self::new(name, Setter::Time(set_value))
    }

    /// Rejects the option unless `is_met` holds for the options set before it.
    #[must_use]
    pub const fn requiring(mut self, description: &'static str, is_met: fn(&O) -> bool) -> Self {
        self.requirement = Some((description, is_met));
        self
    }

    /// Declares that setting this option also selects `choice` for the option `name`. It is then
    /// rejected together with any other choice for `name`, even the default, which it would override.
    #[must_use]
    pub const fn implying(mut self, name: &'static str, choice: &'static str) -> Self {
        self.implied_choice = Some((name, choice));
        self
    }

    /// The option's name.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        self.name
    }

    /// The choices, or one of the placeholders `N`, `BYTES` and `TIME`.
    #[must_use]
    pub const fn values(&self) -> &'static str {
        match self.setter {
            Setter::Choice(choices, _) => choices,
            Setter::Number(_) | Setter::Percent(_) => "N",
            Setter::Bytes(_) => "BYTES",
            Setter::Time(_) => "TIME",
        }
    }

    /// The default, if the option is a choice.
    #[must_use]
    pub fn default_choice(&self) -> Option<&'static str> {
        self.values().split_once('|').map(|(default, _)| default)
    }

    /// Returns `None` if the value is not acceptable.
    fn set(&self, options: &mut O, value: &str) -> Option<()> {
        if self.requirement.is_some_and(|(_, is_met)| !is_met(options)) {
            return None;
        }
        match self.setter {
            Setter::Choice(choices, set_value) => {
                set_value(options, choices.split('|').find(|choice| *choice == value)?)
            }
            Setter::Number(set_value) => set_value(options, value.parse().ok()?),
            Setter::Percent(set_value) => {
                set_value(options, value.parse().ok().filter(|percent| *percent <= 100)?)
            }
            Setter::Bytes(set_value) => {
                set_value(options, quantity::size(value).ok()?.try_into().ok()?)
            }
            Setter::Time(set_value) => set_value(
                options,
                quantity::duration(value).ok().filter(|duration| !duration.is_zero())?,
            ),
        }
        Some(())
    }

    fn describe_expected_value(&self) -> String {
        let value_description = match self.setter {
            Setter::Choice(choices, _) => choices,
            Setter::Number(_) => "a number",
            Setter::Percent(_) => "a number from 0 to 100",
            Setter::Bytes(_) => "a size such as 64KiB",
            Setter::Time(_) => "a time such as 20ms",
        };
        match self.requirement {
            Some((description, _)) => format!("{value_description}, and requires {description}"),
            None => value_description.to_string(),
        }
    }
}

/// Why a named option was rejected.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OptionError {
    /// The algorithm lists no named options.
    #[error("{algorithm} has no options")]
    #[non_exhaustive]
    NoOptions {
        /// The algorithm's name.
        algorithm: &'static str,
    },
    /// The algorithm has no option of this name.
    #[error("{algorithm} has no option `{name}`; its options are {known}")]
    #[non_exhaustive]
    Unknown {
        /// The algorithm's name.
        algorithm: &'static str,
        /// The given name.
        name: String,
        /// The algorithm's options and their values.
        known: String,
    },
    /// The option does not take this value.
    #[error("{algorithm}'s {name} is {expected}, but got `{value}`")]
    #[non_exhaustive]
    Invalid {
        /// The algorithm's name.
        algorithm: &'static str,
        /// The option.
        name: &'static str,
        /// A description of the acceptable values.
        expected: String,
        /// The given value.
        value: String,
    },
}

/// Sets options of `A`, each given as a name and a value. They take effect in the order of
/// [`Algorithm::named_options`], in which a later option may refine an earlier one.
///
/// # Errors
/// [`OptionError`]. `options` is then unchanged.
pub fn apply<A: Algorithm>(
    options: &mut A::Options,
    assignments: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<str>)>,
) -> Result<(), OptionError> {
    let (algorithm, named_options) = (A::NAME, A::named_options());
    let mut indexed_values = Vec::new();
    for (name, value) in assignments {
        let name = name.as_ref();
        match named_options.iter().position(|option| option.name == name) {
            Some(position) => indexed_values.push((position, value)),
            None if named_options.is_empty() => return Err(OptionError::NoOptions { algorithm }),
            None => {
                let known_options = named_options
                    .iter()
                    .map(|option| format!("{}={}", option.name, option.values()));
                return Err(OptionError::Unknown {
                    algorithm,
                    name: name.to_string(),
                    known: known_options.collect::<Vec<_>>().join(", "),
                });
            }
        }
    }
    let mut new_options = options.clone();
    for (position, option) in named_options.iter().enumerate() {
        for (_, value) in
            indexed_values.iter().filter(|(option_index, _)| *option_index == position)
        {
            let invalid_value_error = || OptionError::Invalid {
                algorithm,
                name: option.name,
                expected: option.describe_expected_value(),
                value: value.as_ref().to_string(),
            };
            let contradicts_choice = |(name, choice): (&str, &str)| {
                indexed_values.iter().any(|(other_index, other_value)| {
                    named_options[*other_index].name == name && other_value.as_ref() != choice
                })
            };
            if option.implied_choice.is_some_and(contradicts_choice) {
                return Err(invalid_value_error());
            }
            option.set(&mut new_options, value.as_ref()).ok_or_else(invalid_value_error)?;
        }
    }
    *options = new_options;
    Ok(())
}

/// Sets one option for a scenario. `scenario_only_options` lists the spellings that only scenarios accept.
///
/// # Errors
/// A message for the scenario's author.
#[doc(hidden)]
pub fn apply_in_scenario<A: Algorithm>(
    options: &mut A::Options,
    option: (&str, &str),
    scenario_only_options: &str,
) -> Result<(), String> {
    apply::<A>(options, [option]).map_err(|error| match error {
        OptionError::Unknown { .. } if !scenario_only_options.is_empty() => {
            format!("{error}, {scenario_only_options}")
        }
        _ => error.to_string(),
    })
}

/// The values of the option `locks`, which both commit protocols have.
#[doc(hidden)]
pub const LOCK_POLICIES: &str = "no_wait|wait_die|wound_wait";

/// The policy for one of [`LOCK_POLICIES`].
#[doc(hidden)]
#[must_use]
pub fn lock_policy(choice: &str) -> LockPolicy {
    match choice {
        "wait_die" => LockPolicy::WaitDie,
        "wound_wait" => LockPolicy::WoundWait,
        _ => LockPolicy::NoWait,
    }
}
