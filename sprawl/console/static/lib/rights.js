// Tells what the caller may do, to hide controls that would fail. The node enforces the rights.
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

/**
 * Return whether the node has listed an operation for a subscription, delivery, group or job batch.
 * Those rights depend on who created it. The list is absent for an admin.
 */
export const isAuthorized = (resource, operation) =>
  Boolean(resource) && (resource.authorized_operations?.includes(operation) ?? true);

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
  const monitor = admin || (checkAcls(caller, "cluster", "kafka-cluster", "describe") ?? caller.monitor);
  const fetch = allows([...caller.read, ...caller.fetch], "read");
  const hasTopicAcl = (operation) => (caller.acls ?? []).some((one) =>
    one.resource_type === "topic" && one.permission === "allow" && [operation, "all"].includes(one.operation));
  const allowsAny = (patterns, operation) => admin || patterns.length > 0 || hasTopicAcl(operation);
  const readsTopics = allowsAny(caller.read, "read");
  const publishes = allowsAny(caller.publish, "write");
  const hasDenial = (caller.acls ?? []).some((one) => one.permission === "deny");
  const seesAll = admin || (monitor && [...caller.describe, ...caller.read].includes(">") && !caller.subscriptions.length && !hasDenial);
  const sections = new Map([["capacity", monitor], ["users", admin && caller.authentication], ["messages", readsTopics || publishes]]);
  return {
    caller, admin, monitor, read, fetch, readsTopics, publishes, seesAll,
    /** What follows a noun in a claim that there is none. The node omits what the caller may not see. */
    visibleOnly: seesAll ? "" : " that you may see",
    publish: allows(caller.publish, "write"),
    manage: allows(caller.manage, "all"),
    managesTopics: allowsAny(caller.manage, "all"),
    opens: (section) => sections.get(section) ?? true,
  };
}
