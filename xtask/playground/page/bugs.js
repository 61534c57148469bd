"use strict";
// Planted bugs, and the search for a seed that shows one.

function offerBugs() {
  const algorithmBugs = algorithmInfos.find((info) => info.name === $("algorithm").value).bugs;
  $("bug").replaceChildren(new Option("none", ""), ...algorithmBugs.map((bug) => new Option(bug.description, bug.name)));
  renderBugSource();
}

function renderBugSource() {
  const bug = algorithmInfos.find((info) => info.name === $("algorithm").value).bugs.find((candidate) => candidate.name === $("bug").value);
  $("bugsource").textContent = bug ? `Forbidden by ${bug.source}. It runs only on this page.` : "";
  $("hunt").disabled = !bug;
}

/// Searches until a seed is found, the user stops the search, or opens something else.
async function searchForSeed() {
  if (state.seedSearch) { state.seedSearch = null; return; }
  const algorithm = $("algorithm").value, bug = $("bug").value;
  const search = state.seedSearch = {};
  // An assertion of the algorithm may end the program before a property is checked: such a run cannot be shown to its
  // end. The search has a program of its own, so that the open runs go on.
  const searchEngine = new Engine(engine.module);
  await searchEngine.instantiate();
  let replayArguments = null;
  for (let seed = 1; seed <= 2000 && !replayArguments && state.seedSearch === search; seed++) {
    $("hunt").textContent = `Seed ${seed}… stop`;
    await new Promise((resolve) => setTimeout(resolve));
    if (state.seedSearch !== search) break;
    try {
      replayArguments = searchEngine.execute(`hunt ${algorithm} seed=${seed} planted=${bug}`).replayArguments;
    } catch (error) {
      if (!error.isTrap) throw error;
      await searchEngine.instantiate();
    }
  }
  if (replayArguments && state.seedSearch === search) openSeed(algorithm, replayArguments);
  else if (!replayArguments) $("bugsource").textContent = "No seed has exposed it yet.";
  state.seedSearch = null;
  $("hunt").textContent = "Find a seed";
}
