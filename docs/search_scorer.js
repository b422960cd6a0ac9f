// Rank a page by the fraction of the query that its best heading contains.
// Sphinx gives full marks if any heading has any one word of the query, and breaks the many ties alphabetically.
{
  const TITLE_BONUS = 0.9; // below 1, so that an exact API name still ranks first
  const STOP_WORDS = new Set(stopwords); // an array in older versions of Sphinx

  const listStems = (text) => {
    const stemmer = new Stemmer();
    const words = splitQuery(text.toLowerCase()).filter((word) => !STOP_WORDS.has(word));
    return words.map((word) => stemmer.stemWord(word));
  };

  const measureCoverage = (query, heading) => {
    const stems = listStems(heading);
    return query.filter((stem) => stems.includes(stem)).length / query.length;
  };

  Scorer.score = ([page, title, , , score, , kind]) => {
    const query = listStems(new URLSearchParams(window.location.search).get("q") ?? "");
    if (kind !== "text" || query.length === 0) return score;
    const pageIndex = Search._index.docnames.indexOf(page);
    let coverage = 0;
    for (const [heading, places] of Object.entries(Search._index.alltitles)) {
      if (places.some(([index]) => index === pageIndex)) coverage = Math.max(coverage, measureCoverage(query, heading));
    }
    if (coverage === 0) return Math.min(score, Scorer.partialTitle);
    return Scorer.term + (Scorer.title - Scorer.term) * coverage + TITLE_BONUS * measureCoverage(query, title);
  };
}
