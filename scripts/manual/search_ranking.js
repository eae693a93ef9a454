// Sphinx's default weights, except that decision records come after the other pages.
var Scorer = {
  score: ([page, , , , score]) => (page.startsWith("docs/decisions/") ? score / 10 : score),
  title: 15,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,
  objNameMatch: 11,
  objPartialMatch: 6,
  objPrio: { 0: 15, 1: 5, 2: -5 },
  objPrioDefault: 0,
};
