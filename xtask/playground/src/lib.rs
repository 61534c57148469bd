//! Entry points of the playground's WebAssembly program: [`command::respond`] takes a command as text and
//! returns JSON.
//!
//! Commands and responses pass through two buffers. The page gets their addresses from the
//! functions here, so that neither generated glue code nor an unsafe block is needed.

pub mod command;
mod compat;
mod hunt;
mod live;
mod planted;
mod shown;
mod view;

use std::{cell::RefCell, panic, sync::Once};

thread_local! {
    static COMMAND_BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
    static RESPONSE_BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
    static PANIC_MESSAGE: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Reserves a buffer for a command of this length, and returns its address.
#[allow(unsafe_code, reason = "the page calls it by its name")]
#[unsafe(no_mangle)]
pub extern "C" fn reserve_command_buffer(length: usize) -> *mut u8 {
    COMMAND_BUFFER.with_borrow_mut(|buffer| {
        buffer.clear();
        buffer.resize(length, 0);
        buffer.as_mut_ptr()
    })
}

/// Executes the command, and returns the length of the response.
#[allow(unsafe_code, reason = "the page calls it by its name")]
#[unsafe(no_mangle)]
pub extern "C" fn execute_command() -> usize {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        // Panics are not caught here: the page reads the message and starts the program again.
        panic::set_hook(Box::new(|info| {
            PANIC_MESSAGE.with_borrow_mut(|text| *text = info.to_string().into_bytes());
        }));
    });
    let command_bytes = COMMAND_BUFFER.take();
    let response = command::respond(&String::from_utf8_lossy(&command_bytes));
    let response_len = response.len();
    RESPONSE_BUFFER.set(response.into_bytes());
    response_len
}

/// Returns the address of the response.
#[allow(unsafe_code, reason = "the page calls it by its name")]
#[unsafe(no_mangle)]
pub extern "C" fn response_address() -> *const u8 {
    RESPONSE_BUFFER.with_borrow(|response| response.as_ptr())
}

/// Copies the last panic's message to the response buffer, and returns its length.
#[allow(unsafe_code, reason = "the page calls it by its name")]
#[unsafe(no_mangle)]
pub extern "C" fn take_panic_message() -> usize {
    let text = PANIC_MESSAGE.take();
    let length = text.len();
    RESPONSE_BUFFER.set(text);
    length
}
