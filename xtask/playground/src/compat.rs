//! Reads protocol events from a trace, whose released type holds only their `Debug` output.

use consensus_core::sim::scenario::plain;

/// The instance of a `Chosen` event. `None` for other events.
pub(crate) fn chosen_instance(event_text: &str) -> Option<String> {
    field(event_text, "Chosen", "instance: ")
}

/// The transaction of a `Blocked` event. `None` for other events.
pub(crate) fn blocked_transaction(event_text: &str) -> Option<String> {
    field(event_text, "Blocked", "transaction: ")
}

/// The text after `field_prefix` in an event of this `variant`, up to the next comma.
fn field(event_text: &str, variant: &str, field_prefix: &str) -> Option<String> {
    if !event_text.starts_with(variant) {
        return None;
    }
    let text = plain(event_text);
    let (_, rest) = text.split_once(field_prefix)?;
    Some(rest.split(", ").next()?.to_owned())
}
