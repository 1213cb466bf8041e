// Predicts what the caller may do, to hide controls that would fail. The node enforces the rights.
import { createContext, useContext } from "./preact.js";

export const Caller = createContext();

function covers(pattern, topic) {
  const [granted, wanted] = [pattern.split("."), topic.split(".")];
  for (const [index, part] of wanted.entries()) {
    if (granted[index] === ">") return true;
    if (/.\*$/.test(granted[index] ?? "")) return part.startsWith(granted[index].slice(0, -1));
    if (part === ">" || ![part, "*"].includes(granted[index])) return false;
  }
  return granted.length === wanted.length;
}

function matchesName(pattern, name) {
  const literals = pattern.split("*").map((text) => text.replace(/\W/g, "\\$&"));
  return new RegExp(`^${literals.join(".*")}$`).test(name);
}

function checkAcls({ acls = [] }, type, name, operation) {
  const matches = (one) => (one.pattern_type === "prefixed" ? name.startsWith(one.name) : [name, "*"].includes(one.name));
  const found = acls.filter((one) => one.resource_type === type && [operation, "all"].includes(one.operation) && matches(one));
  return found.length ? found.every((one) => one.permission === "allow") : null;
}

export function useRights() {
  const caller = useContext(Caller);
  const { admin } = caller;
  const allows = (patterns, operation) => (topic) => admin || (checkAcls(caller, "topic", topic, operation) ?? patterns.some((one) => covers(one, topic)));
  const read = allows(caller.read, "read");
  function subscription({ name, config }) {
    const consume = config.topics.every(read);
    const manage = admin || (consume && !config.push && !config.hold_retention);
    const own = admin || (manage && (checkAcls(caller, "group", name, "delete") ?? caller.subscriptions.some((one) => matchesName(one, name))));
    return { consume, changeMessages: admin || (consume && !config.push), manage, own, deadLetters: consume && (read(config.dead_letter) || (own && config.dead_letter === `${name}.dead`)) };
  }
  const monitor = admin || (checkAcls(caller, "cluster", "kafka-cluster", "describe") ?? caller.monitor);
  const fetch = allows([...caller.read, ...caller.fetch], "read");
  const managed = caller.manage;
  const [manage, managesTopics] = [allows(managed, "all"), admin || managed.length > 0];
  return { caller, admin, monitor, read, fetch, publish: allows(caller.publish, "write"), manage, managesTopics, subscription };
}
