//! Keyboard input by keysym. A keysym that is missing from the keyboard map is mapped to a spare keycode.

use std::thread::sleep;
use std::time::Duration;

use x11rb::connection::Connection;
use x11rb::errors::ReplyError;
use x11rb::protocol::xproto::{ConnectionExt as _, KEY_PRESS_EVENT, KEY_RELEASE_EVENT, Keycode, Keysym};
use x11rb::rust_connection::RustConnection;

use super::keys::{self, SHIFT, UNICODE};
use super::{Agent, AgentError, Point, Press};

/// Delay before reusing a remapped keycode. X clients fetch the map shortly after a change, and must have
/// seen the previous mapping.
const REUSE_DELAY: Duration = Duration::from_millis(150);
/// Delay between remapping a keycode and pressing it.
const REMAP_DELAY: Duration = Duration::from_millis(15);
/// Delay between keystrokes. Input methods drop keys that arrive in a burst.
const KEYSTROKE_DELAY: Duration = Duration::from_millis(2);

pub struct Keyboard {
    first: Keycode,
    keysyms_per_keycode: usize,
    map: Vec<Keysym>,
    /// Unused and remapped keycodes, least recently remapped first.
    spare: Vec<Keycode>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Level {
    Plain,
    Shifted,
}

impl Keyboard {
    pub fn read(connection: &RustConnection) -> Result<Keyboard, ReplyError> {
        let setup = connection.setup();
        let (first, last) = (setup.min_keycode, setup.max_keycode);
        let reply = connection.get_keyboard_mapping(first, last - first + 1)?.reply()?;
        let keysyms_per_keycode = usize::from(reply.keysyms_per_keycode).max(1);
        let mut keyboard = Keyboard { first, keysyms_per_keycode, map: reply.keysyms, spare: Vec::new() };
        // Include keycodes that a previous agent remapped, which have a single keysym beyond Latin-1.
        let is_spare = |symbols: &[Keysym]| {
            symbols.iter().all(|symbol| *symbol == 0 || (*symbol & UNICODE != 0 && *symbol == symbols[0]))
        };
        let spare =
            keyboard.map.chunks(keysyms_per_keycode).enumerate().filter(|(_, symbols)| is_spare(symbols));
        keyboard.spare = spare.map(|(index, _)| first + index as u8).collect();
        Ok(keyboard)
    }

    fn find(&self, symbol: Keysym) -> Option<(Keycode, Level)> {
        let find = |level: usize| {
            let index = self
                .map
                .chunks(self.keysyms_per_keycode)
                .position(|symbols| symbols.get(level) == Some(&symbol));
            index.map(|index| self.first + index as u8)
        };
        match find(0) {
            Some(code) => Some((code, Level::Plain)),
            // Otherwise, look for the keysym at the Shift level.
            None => find(1).map(|code| (code, Level::Shifted)),
        }
    }

    fn keysyms_mut(&mut self, code: Keycode) -> &mut [Keysym] {
        let index = usize::from(code - self.first) * self.keysyms_per_keycode;
        &mut self.map[index..index + self.keysyms_per_keycode]
    }
}

impl Agent {
    pub(super) fn type_text(&mut self, text: &str) -> Result<(), AgentError> {
        let symbols: Vec<Keysym> = text.chars().map(keys::char_to_keysym).collect();
        let mut rest = symbols.as_slice();
        while !rest.is_empty() {
            // Take the longest prefix for which there are enough spare keycodes, usually the whole text.
            let (spare_count, mut missing) = (self.keyboard.spare.len(), Vec::new());
            let fits = |symbol: &Keysym| {
                if self.keyboard.find(*symbol).is_none() && !missing.contains(symbol) {
                    missing.push(*symbol);
                }
                missing.len() <= spare_count
            };
            let length = rest.iter().take_while({
                let mut fits = fits;
                move |symbol| fits(symbol)
            });
            let length = length.count();
            let (batch, remaining) = rest.split_at(length);
            if batch.is_empty() {
                return Err(AgentError::Refused("no spare keycode is available for these characters".into()));
            }
            self.ensure_mapped(batch)?;
            for symbol in batch {
                self.tap(*symbol)?;
                sleep(KEYSTROKE_DELAY);
            }
            rest = remaining;
        }
        self.sync()
    }

    pub(super) fn press_chord(&mut self, names: &[String]) -> Result<(), AgentError> {
        let symbols = names.iter().map(|name| keys::key(name)).collect::<Result<Vec<_>, _>>();
        let symbols = symbols.map_err(AgentError::Refused)?;
        self.ensure_mapped(&symbols)?;
        let Some((last, held)) = symbols.split_last() else { return Ok(()) };
        self.while_holding(held, |agent| agent.tap(*last))
    }

    pub(super) fn press_key(&mut self, name: &str, press: Press) -> Result<(), AgentError> {
        let symbol = keys::key(name).map_err(AgentError::Refused)?;
        self.ensure_mapped(&[symbol])?;
        let (code, _) = self.code(symbol)?;
        self.key(code, press)?;
        self.sync()
    }

    pub(super) fn with_modifiers(
        &mut self,
        modifiers: &[String],
        action: impl FnOnce(&Agent) -> Result<(), AgentError>,
    ) -> Result<(), AgentError> {
        let symbols = modifiers.iter().map(|name| keys::key(name)).collect::<Result<Vec<_>, _>>();
        let symbols = symbols.map_err(AgentError::Refused)?;
        self.ensure_mapped(&symbols)?;
        self.while_holding(&symbols, action)
    }

    /// Runs `action` with the keys held down, and releases them even if it fails.
    fn while_holding(
        &self,
        symbols: &[Keysym],
        action: impl FnOnce(&Agent) -> Result<(), AgentError>,
    ) -> Result<(), AgentError> {
        let mut held = Vec::new();
        let pressed = symbols.iter().try_for_each(|symbol| {
            let (code, _) = self.code(*symbol)?;
            held.push(code);
            self.key(code, Press::Down)
        });
        let result = pressed.and_then(|()| action(self));
        for code in held.into_iter().rev() {
            self.key(code, Press::Up)?;
        }
        self.sync()?;
        result
    }

    fn tap(&self, symbol: Keysym) -> Result<(), AgentError> {
        let (code, level) = self.code(symbol)?;
        let shift = match level {
            Level::Plain => None,
            Level::Shifted => Some(self.code(SHIFT)?.0),
        };
        if let Some(shift) = shift {
            self.key(shift, Press::Down)?;
        }
        self.key(code, Press::Down)?;
        self.key(code, Press::Up)?;
        match shift {
            Some(shift) => self.key(shift, Press::Up),
            None => Ok(()),
        }
    }

    /// Maps each keysym that has no keycode to a spare one.
    fn ensure_mapped(&mut self, symbols: &[Keysym]) -> Result<(), AgentError> {
        let mut has_remapped = false;
        let mut has_reused = false;
        for symbol in symbols {
            if self.keyboard.find(*symbol).is_some() {
                continue;
            }
            // Do not reuse a keycode whose current keysym is needed in this batch.
            let index = self.keyboard.spare.iter().position(|code| {
                let current = self.keyboard.map
                    [usize::from(code - self.keyboard.first) * self.keyboard.keysyms_per_keycode];
                !symbols.contains(&current)
            });
            let index = index.ok_or_else(|| AgentError::Refused("no spare keycode is available".into()))?;
            let code = self.keyboard.spare.remove(index);
            self.keyboard.spare.push(code);
            has_reused |= self.keyboard.keysyms_mut(code)[0] != 0;
            if has_reused && !has_remapped {
                sleep(REUSE_DELAY);
            }
            self.keyboard.keysyms_mut(code).fill(*symbol);
            let keysyms = self.keyboard.keysyms_mut(code).to_vec();
            self.connection.change_keyboard_mapping(1, code, keysyms.len() as u8, &keysyms)?;
            has_remapped = true;
        }
        if has_remapped {
            self.sync()?;
            sleep(REMAP_DELAY);
        }
        Ok(())
    }

    fn code(&self, symbol: Keysym) -> Result<(Keycode, Level), AgentError> {
        let found = self.keyboard.find(symbol);
        found.ok_or_else(|| AgentError::Refused(format!("the keyboard has no key for symbol {symbol:#x}")))
    }

    fn key(&self, code: Keycode, press: Press) -> Result<(), AgentError> {
        let kind = match press {
            Press::Down => KEY_PRESS_EVENT,
            Press::Up => KEY_RELEASE_EVENT,
        };
        self.fake_input(kind, code, Point { x: 0, y: 0 })
    }
}
