"use strict";
// Planted bugs, and the search for a seed that shows one.

function bugs() {
  const all = known.find((one) => one.name === $("algorithm").value).bugs;
  $("bug").replaceChildren(new Option("none", ""), ...all.map((bug) => new Option(bug.text, bug.name)));
  source();
}

function source() {
  const bug = known.find((one) => one.name === $("algorithm").value).bugs.find((one) => one.name === $("bug").value);
  $("bugsource").textContent = bug ? `Forbidden by ${bug.source}. It runs only on this page.` : "";
  $("hunt").disabled = !bug;
}

/// Searches until a seed is found, the user stops the search, or opens something else.
async function hunt() {
  if (state.hunting) { state.hunting = null; return; }
  const algorithm = $("algorithm").value, bug = $("bug").value;
  const search = state.hunting = {};
  // An assertion of the algorithm may end the program before a property is checked: such a run cannot be shown to its
  // end. The search has a program of its own, so that the open runs go on.
  const program = new Engine(engine.module);
  await program.begin();
  let found = null;
  for (let seed = 1; seed <= 2000 && !found && state.hunting === search; seed++) {
    $("hunt").textContent = `Seed ${seed}… stop`;
    await new Promise((next) => setTimeout(next));
    if (state.hunting !== search) break;
    try {
      found = program.ask(`hunt ${algorithm} seed=${seed} planted=${bug}`).found;
    } catch (error) {
      if (!error.fell) throw error;
      await program.begin();
    }
  }
  if (found && state.hunting === search) openSeed(algorithm, found);
  else if (!found) $("bugsource").textContent = "No seed has exposed it yet.";
  state.hunting = null;
  $("hunt").textContent = "Find a seed";
}
