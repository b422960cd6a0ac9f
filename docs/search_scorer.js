// Replaces Sphinx's ranking, which finds a page only if it contains every word of the query.
// Here each word counts by its rarity, and counts more in a page's title, keywords or best-matching heading.
{
  // What people search for on each page, beyond its title.
  const KEYWORDS = {
    after_the_run: "backdoor trace attribution unlearning forget withdraw remove contribution",
    api: "python arguments parameters class function signature exception",
    choose: "which should use defense best recommended default auto vs set parameter unknown minimum number many fraction percentage tolerate byzantine clients krum median",
    cli: "terminal flags options exit code slurm hpc",
    compatibility: "version release breaking changes deprecated stable old",
    configuration: "toml yaml file keys options learning rate optimizer batch size local epochs dirichlet partition non iid custom model",
    federation: "simulate log metrics connection firewall port parameter server checkpoint resume timeout deadline quorum straggler dropout hierarchical multiple machines",
    flower: "integration tutorial example wrap strategy fedavg robust serverapp simulation malicious client finetuning",
    flower_deployment: "production checkpoint resume exclude wandb tensorboard kubernetes",
    flower_reference: "strategy fedprox fedadam client sampling partial participation timeout lora llm legacy free rider straggler dropout faq converge diverge error debug keras jax mobile quantization seed deterministic",
    from_flower: "krum multikrum bulyan fedmedian fedtrimmedavg replace builtin",
    glossary: "terminology definition meaning",
    gossip: "serverless without central server topology ring graph neighbour consensus",
    gossip_reference: "topology adjacency mixing matrix scale asynchronous packet loss latency churn",
    gpu: "device nccl triton mps apple memory multiple support",
    install: "pip pypi conda setup requirements dependencies python version",
    lightning: "distributed data parallel multiple gpu trainer callback strategy faulty hardware nan gradient allreduce sdc node",
    lightning_reference: "ddp mixed precision amp fp16 bf16 gradient accumulation hugging face deepspeed huggingface transformers torchrun checkpoint batchnorm",
    limits: "security assumptions guarantee collusion colluding malicious server majority iid",
    sites_reference: "inference export evaluation logistic regression cnn resnet auc imbalanced custom data tabular categorical encoding columns preprocessing normalization cifar cifar10 mnist femnist",
    method: "formula threshold straggler dropout missing batchnorm batch norm normalization",
    operators: "list available supported builtin model poisoning krum median trimmed bulyan clipping sign flipping alie",
    papers: "grid search tuning multiple seeds compare plot results confidence interval dirichlet replicate preset",
    api_extend: "plugin custom attack register state",
    plugins: "plugin add new implement extend register unit test",
    privacy: "opacus epsilon budget noise encryption homomorphic",
    python: "aggregate tensors gradients numpy state dict plain pytorch standalone without framework",
    results: "ddp communication speed slow latency aggregation time memory usage scalability benchmark accuracy loss results comparison vs best baseline evaluation fedavg krum median trimmed false positive trigger trojan targeted poisoning success rate",
    rounds: "weighted server loss personalized",
    sites: "hospital medical tabular deploy production tls encryption authentication",
    start: "getting started quick tutorial first minimal example demo install overview concepts theory guarantee proof convergence breakdown point combine bucketing clipping straggler dropout",
    verdict: "identify suspect anomaly outlier reputation trust score audit log report dashboard",
    workers: "ray cluster remote worker scheduler dag multiprocessing threads timeout",
  };
  const SYNONYMS = [
    "aggregator rule defence defense algorithm method",
    "malicious byzantine attacker adversary adversarial compromised bad",
    "client participant node worker",
    "site silo institution organization",
    "faulty broken corrupt failure crash",
    "exclude ban block blacklist remove quarantine",
    "choose select pick",
    "detect identify find",
    "iid heterogeneous heterogeneity skew",
    "straggler slow late",
    "dropout disconnect offline",
    "resume restart restore recover",
    "rollback rewind revert undo",
    "speed overhead performance cost throughput slowdown runtime",
    "memory ram vram oom",
    "gpu cuda",
    "tls ssl mtls",
    "configuration config settings",
    "decentralized decentralised p2p",
    "privacy dp",
    "neighbour neighbor",
    "migrate switch",
    "asynchronous async",
    "multiple multi several",
    "authentication auth",
    "sampling subsampling",
    "imbalance imbalanced unbalanced",
    "plot visualize chart",
    "scale scalability",
  ];
  // Word weights, relative to a match in the text.
  const TOPIC_WEIGHT = 1.5;
  const HEADING_WEIGHT = 1.2;
  const NAME_WEIGHT = 0.1; // breaks ties, as between flower and from_flower
  const SYNONYM_WEIGHT = 0.7;
  // The API, the generated pages and the repository's files rank below the guides.
  const PAGE_WEIGHTS = { api: 0.7, api_extend: 0.8, "api/": 0.45, "commands/": 0.7, "operators/": 0.75, "repository/": 0.5 };
  const MAX_PAGES = 20;
  const STOP_WORDS = new Set([...stopwords, "use", "using", "can", "byzflow", "should", "which"]);

  const stemmer = new Stemmer();
  const knownStems = new Map();
  const stem = (word) => {
    if (!knownStems.has(word)) knownStems.set(word, stemmer.stemWord(word));
    return knownStems.get(word);
  };
  const listStems = (text) => splitQuery(text.toLowerCase().replaceAll("_", " ")).map(stem);
  const sum = (numbers) => numbers.reduce((total, number) => total + number, 0);

  // Return the pages that contain a stem or, if none does, a word that begins with it.
  const findPages = (word) => {
    const entries = [Search._index.terms, Search._index.titleterms].flatMap(Object.entries);
    let matches = entries.filter(([term]) => term === word);
    if (matches.length === 0 && word.length > 2) matches = entries.filter(([term]) => term.startsWith(word));
    return new Set(matches.flatMap(([, pages]) => pages));
  };

  // Return a query word and its synonyms, each with its pages and weight (inverse document frequency).
  const listVariants = (word) => {
    const rarity = (pages) => Math.log(1 + Search._index.docnames.length / (pages.size + 5));
    const ownRarity = rarity(findPages(word));
    const group = SYNONYMS.map(listStems).find((stems) => stems.includes(word)) ?? [word];
    return group.map((variant) => {
      const pages = findPages(variant);
      const weight = variant === word ? ownRarity : SYNONYM_WEIGHT * Math.min(ownRarity, rarity(pages));
      return { word: variant, pages, weight };
    });
  };

  const scoreMatches = (query, isMatch) =>
    sum(query.map((variants) => Math.max(0, ...variants.filter(isMatch).map(({ weight }) => weight))));

  const scoreText = (query, text) => {
    const stems = [...listStems(text), stem(text.toLowerCase())]; // trimmed_mean matches in parts and as a whole
    return scoreMatches(query, ({ word }) => stems.includes(word));
  };

  // Return Sphinx's result for a page, which links to its best heading.
  const rankPage = (query, page, headings) => {
    const { docnames, filenames, titles } = Search._index;
    const name = docnames[page];
    let best = { score: scoreText(query, titles[page]), title: titles[page], anchor: "" };
    for (const [heading, places] of headings) {
      const place = places.find(([index, id]) => index === page && id);
      const score = place ? scoreText(query, heading) : 0;
      if (score > best.score) best = { score, title: `${titles[page]} > ${heading}`, anchor: `#${place[1]}` };
    }
    const keywords = listStems(KEYWORDS[name] ?? "");
    const inText = scoreMatches(query, ({ word, pages }) => pages.has(page) || keywords.includes(word));
    const inTopic = scoreText(query, `${titles[page]} ${KEYWORDS[name] ?? ""}`.trim());
    const inName = scoreMatches(query, ({ word }) => word === stem(name));
    const coverage = inText / scoreMatches(query, () => true);
    const pageWeight = PAGE_WEIGHTS[name.replace(/\/.*/, "/")] ?? 1;
    const score = pageWeight * coverage * (inText + TOPIC_WEIGHT * inTopic + HEADING_WEIGHT * best.score + NAME_WEIGHT * inName);
    return [name, best.title, best.anchor, null, score, filenames[page], "text"];
  };

  // Return the API objects with exactly this name, unless it is an ordinary word.
  const findObjects = (name) => {
    if (!/[A-Z_.]/.test(name)) return [];
    const candidates = Search.performObjectSearch(name.toLowerCase(), new Set());
    return candidates.filter(([, fullName]) => `.${fullName}`.endsWith(`.${name}`));
  };

  // Sphinx shows the last result first.
  Search._performSearch = (text) => {
    // Nearly every page is about federated learning, so the phrase counts only by itself.
    const words = splitQuery(text.toLowerCase().replace(/ federated learning|federated learning /, " ")).filter((word) => !STOP_WORDS.has(word));
    const query = [...new Set(words.map(stem))].map(listVariants);
    const headings = Object.entries(Search._index.alltitles);
    const results = Search._index.docnames.map((_, page) => rankPage(query, page, headings));
    const pages = results.filter((result) => result[4] > 0).sort((one, other) => one[4] - other[4]);
    return [...pages.slice(-MAX_PAGES), ...findObjects(text.trim()).reverse()];
  };
}
