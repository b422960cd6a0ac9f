// node search.js HTML_FOLDER QUERY: print the first page that the built manual's search finds.
const fs = require("fs");
const vm = require("vm");

const [folder, query] = process.argv.slice(2);
const browser = vm.createContext({
  URLSearchParams,
  SPHINX_HIGHLIGHT_ENABLED: false,
  document: { getElementById: () => null },
  location: { search: `?q=${encodeURIComponent(query)}` },
  query,
  _: (text) => text,
  _ready() {},
});
browser.window = browser;
for (const file of ["_static/searchtools.js", "_static/language_data.js", "searchindex.js"]) {
  vm.runInContext(fs.readFileSync(`${folder}/${file}`, "utf8"), browser);
}
console.log(vm.runInContext("Search._performSearch(...Search._parseQuery(query)).pop()[0]", browser));
