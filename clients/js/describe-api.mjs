// Prints the signatures and TSDoc of the package's exports as JSON, for scripts/client_reference.py.
import { join } from "node:path";

import ts from "typescript";

const [index, ...entryPoints] = ["index", "node", "encryption"].map((name) => join(import.meta.dirname, "src", `${name}.ts`));
// Only declarations are read, and of the standard library they need only `Pick` and `Omit`.
const program = ts.createProgram(entryPoints, { module: ts.ModuleKind.NodeNext, lib: ["lib.es5.d.ts"], types: [] });
const checker = program.getTypeChecker();

const oneLine = (text) => text.replace(/\/\*\*.*?\*\//gs, "").replace(/\s+/g, " ").trim();

function commentOf(node) {
  const tags = (doc) => (doc.tags ?? []).map((tag) => {
    const label = ts.isJSDocParameterTag(tag) ? `- \`${tag.name.getText()}\`:` : `${tag.tagName.text.replace(/^./, (c) => c.toUpperCase())}:`;
    return `${label} ${ts.getTextOfJSDocComment(tag.comment)}`;
  });
  const doc = node.jsDoc?.at(-1);
  return doc ? [ts.getTextOfJSDocComment(doc.comment), ...tags(doc)].filter(Boolean).join("\n\n") : "";
}

function isPublic(node) {
  const isHidden = ts.getCombinedModifierFlags(node) & ts.ModifierFlags.NonPublicAccessibilityModifier;
  const isInternal = !ts.isParameter(node) && ts.getJSDocTags(node).some((tag) => tag.tagName.text === "internal");
  return !isHidden && !isInternal && !/^(#|\[|"~)/.test(node.name?.getText() ?? "") && !program.isSourceFileDefaultLibrary(node.getSourceFile());
}

function typeParameters(node) {
  return node.typeParameters ? `<${node.typeParameters.map((one) => oneLine(one.getText())).join(", ")}>` : "";
}

function signatureOf(node, name) {
  const result = node.type ? oneLine(node.type.getText()) : "";
  return { start: name + typeParameters(node), parameters: node.parameters.map((one) => oneLine(one.getText()).replace(/^readonly /, "")), end: result && `: ${result}` };
}

function fieldOf(symbol, node) {
  const type = node.type ? oneLine(node.type.getText()) : checker.typeToString(checker.getTypeOfSymbol(symbol));
  return { name: symbol.name + (node.questionToken ? "?" : ""), type, text: oneLine(commentOf(node)) };
}

/** Describes a class, an interface or a type alias. `base` is the class that Node.js's form of it extends. */
function describe(symbol, base) {
  const [node] = symbol.declarations;
  const own = [base?.declarations[0], node].filter(Boolean);
  // A comment that only Node.js's form has belongs before the headings of the other.
  const [summary, ...subsections] = commentOf(own[0]).split(/(?=\n## )/);
  const entry = { name: symbol.name, declaration: "", signatures: [], fields: [], methods: [] };
  entry.text = [summary, ...own.slice(1).map(commentOf), ...subsections].map((one) => one.trim()).filter(Boolean).join("\n\n");
  if (ts.isTypeAliasDeclaration(node)) return { ...entry, declaration: node.getText().replace(/^export /, "") };

  const constructor = own.flatMap((one) => one.members).find(ts.isConstructorDeclaration);
  if (constructor && isPublic(constructor)) {
    entry.signatures.push(signatureOf(constructor, `new ${symbol.name}`));
    entry.text = entry.text.replace(/(?=\n\n## )|$/, () => `\n\n${commentOf(constructor)}`).trim();
  }
  const statics = ts.isClassDeclaration(node) ? checker.getPropertiesOfType(checker.getTypeOfSymbol(symbol)) : [];
  for (const member of [...statics, ...checker.getPropertiesOfType(checker.getDeclaredTypeOfSymbol(symbol))]) {
    const declarations = member.declarations?.filter(isPublic) ?? [];
    const [first] = declarations;
    if (!first) continue;
    if (ts.isMethodDeclaration(first) || ts.isMethodSignature(first)) {
      const overloads = declarations.length > 1 ? declarations.filter((one) => !one.body) : declarations;
      const name = (statics.includes(member) ? "static " : "") + member.name + (first.questionToken ? "?" : "");
      const text = overloads.map(commentOf).filter(Boolean).join("\n\n");
      entry.methods.push({ name: `${symbol.name}.${member.name}`, signatures: overloads.map((one) => signatureOf(one, name)), text });
    } else if (!(ts.getCombinedModifierFlags(first) & ts.ModifierFlags.Override)) {
      entry.fields.push(fieldOf(member, first));
    }
  }
  return entry;
}

function exportsOf(path) {
  const symbols = checker.getExportsOfModule(checker.getSymbolAtLocation(program.getSourceFile(path)));
  return symbols.map((symbol) => (symbol.flags & ts.SymbolFlags.Alias ? checker.getAliasedSymbol(symbol) : symbol));
}

const portable = exportsOf(index);
const entries = entryPoints.flatMap(exportsOf).map((symbol) => describe(symbol, portable.find((one) => one !== symbol && one.name === symbol.name)));
console.log(JSON.stringify({ text: commentOf(program.getSourceFile(index).statements[0]), entries }));
