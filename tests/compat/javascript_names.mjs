// Usage: node javascript_names.mjs PACKAGE_DIRECTORY [--implied]
// Lists the exports of the JavaScript client with their members, arguments and options, as
// public_names.py describes. `--implied` adds the lines of stricter signatures.
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { resolve } from "node:path";

// The source tree of a release has no node_modules.
const ts = createRequire(new URL("../../clients/js/", import.meta.url))("typescript");

const directory = resolve(process.argv[2]);
const isImplied = process.argv.includes("--implied");
const readJson = (name) => JSON.parse(readFileSync(resolve(directory, name), "utf8"));
const config = ts.parseJsonConfigFileContent(readJson("tsconfig.json"), ts.sys, directory);
// The exports use no Node.js types, which are slow to load.
const program = ts.createProgram(config.fileNames, { ...config.options, types: [] });
const checker = program.getTypeChecker();

const typed = (word) => `\`${word}\``;

function isPublic(declaration) {
  return (
    declaration !== undefined &&
    config.fileNames.includes(declaration.getSourceFile().fileName) &&
    !(declaration.name && ts.isPrivateIdentifier(declaration.name)) &&
    !(ts.getCombinedModifierFlags(declaration) & ts.ModifierFlags.NonPublicAccessibilityModifier) &&
    !ts.getJSDocTags(declaration).some((tag) => tag.tagName.text === "internal")
  );
}

/** Arguments are identified by position, because renaming one breaks no caller. */
function* signatureLines(signature, path, named) {
  if (!isPublic(signature.declaration)) return;
  const { parameters, minArgumentCount } = signature;
  const countMax = isImplied ? parameters.length : minArgumentCount;
  for (let count = minArgumentCount; count <= countMax; count++) {
    yield `${path} requires at most ${count}`;
  }
  for (const [index, parameter] of parameters.entries()) {
    yield* typeLines(checker.getTypeOfSymbol(parameter), `${path}(${index})`, named);
  }
  const result = signature.getReturnType();
  if (!(result.flags & ts.TypeFlags.Void)) yield* typeLines(result, `${path}()`, named);
}

/** Describes a type unless it is in `named`, whose types are described by themselves. */
function* typeLines(type, path, named) {
  if (!named.has(type)) yield* structureLines(type, path, new Set(named).add(type));
}

function* structureLines(type, path, named) {
  if (type.isUnionOrIntersection()) {
    for (const member of type.types) yield* typeLines(member, path, named);
  } else if (!(type.flags & ts.TypeFlags.Object)) {
    if (type.isStringLiteral()) yield `${path} = ${typed(type.value)}`;
  } else if (type.symbol?.flags & ts.SymbolFlags.Interface && !isPublic(type.symbol.declarations[0])) {
    // A library type, such as Promise, Array or Date.
    const [element] = type.typeArguments ?? [];
    if (element && type.symbol.name !== "Uint8Array") yield* typeLines(element, `${path}<>`, named);
  } else {
    yield* memberLines(type, path, named);
  }
}

function* memberLines(type, path, named) {
  for (const one of type.getCallSignatures()) yield* signatureLines(one, path, named);
  for (const one of type.getConstructSignatures()) yield* signatureLines(one, `${path}.new`, named);
  for (const index of checker.getIndexInfosOfType(type)) yield* typeLines(index.type, `${path}[]`, named);
  for (const member of type.getProperties()) {
    if (!isPublic(member.declarations?.[0])) continue;
    const child = `${path}.${typed(checker.symbolToString(member))}`;
    yield child;
    yield* typeLines(checker.getTypeOfSymbol(member), child, named);
  }
}

function* exportLines(file, entryPoint) {
  const exports = checker.getExportsOfModule(checker.getSymbolAtLocation(file));
  const named = new Set(exports.map((one) => checker.getDeclaredTypeOfSymbol(one)));
  for (const symbol of exports) {
    const target = symbol.flags & ts.SymbolFlags.Alias ? checker.getAliasedSymbol(symbol) : symbol;
    yield `${entryPoint} exports ${typed(symbol.name)}`;
    if (target.flags & ts.SymbolFlags.Type) {
      yield* structureLines(checker.getDeclaredTypeOfSymbol(target), symbol.name, named);
    }
    const isTypeOnly = symbol.declarations.some(ts.isTypeOnlyImportOrExportDeclaration);
    if (target.flags & ts.SymbolFlags.Value && !isTypeOnly) {
      yield* structureLines(checker.getTypeOfSymbol(target), `${entryPoint} exports ${typed(symbol.name)}`, named);
    }
  }
}

const manifest = readJson("package.json");
const lines = [`package ${typed(manifest.name)}`];
const { ".": main, "./encryption": encryption } = manifest.exports;
const entryPoints = { node: main.node, default: main.default, encryption: encryption.default };
for (const [condition, output] of Object.entries(entryPoints)) {
  const source = resolve(directory, output.replace(/dist\/(.*)\.js$/, "src/$1.ts"));
  lines.push(...exportLines(program.getSourceFile(source), condition));
}
console.log(lines.join("\n"));
