// node search.js HTML_FOLDER QUERY...: print the first page that the built manual's search finds for each query.
const fs = require("fs");
const vm = require("vm");

const [folder, ...queries] = process.argv.slice(2);
const browser = vm.createContext({
  SPHINX_HIGHLIGHT_ENABLED: false,
  document: { getElementById: () => null },
  _: (text) => text,
  _ready() {},
});
browser.window = browser;
for (const file of ["_static/searchtools.js", "_static/language_data.js", "searchindex.js"]) {
  vm.runInContext(fs.readFileSync(`${folder}/${file}`, "utf8"), browser);
}
const search = vm.runInContext("Search", browser);
for (const query of queries) console.log(search._performSearch(...search._parseQuery(query)).pop()[0]);
