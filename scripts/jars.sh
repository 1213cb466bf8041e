#!/usr/bin/env bash
# Installs the Java programs listed in requirements/java/NAME.xml into the cache, with Maven.
#   scripts/jars.sh install NAME  install if needed, then print the directory of the jars
#   scripts/jars.sh find NAME     print the directory without installing
# Exits with 77 if the jars are unavailable. Example:
#   java -cp "$(scripts/jars.sh install kafka)/*" org.apache.kafka.tools.TopicCommand --help
set -euo pipefail
. "$(dirname "$0")/lib.sh"

unavailable() {
  printf '%s is not installed: %s\n' "$name" "$1" >&2
  exit 77
}

verb=${1:-}
name=${2:-}
pom=requirements/java/$name.xml
[[ $verb =~ ^(install|find)$ && -f $pom ]] || die "usage: scripts/jars.sh install|find kafka|kafka-streams|mirror-maker|flink|spark|debezium|aws-sqs|spring-sqs|elasticmq"
directory=${XDG_CACHE_HOME:-$HOME/.cache}/sprawl/$name-$(cksum <"$pom" | cut -d ' ' -f 1)

if [ ! -d "$directory/lib" ]; then
  [ "$verb" = install ] || unavailable "run scripts/jars.sh install $name"
  command -v mvn >/dev/null || unavailable "install Maven 3.10 or later (https://maven.apache.org)"
  reason=$(require_jdk 2>&1) || unavailable "$reason"
  say "downloading $name with Maven"
  mkdir -p "$directory"
  staging=$(mktemp -d "$directory/staging.XXXXXX")
  trap 'rm -rf "$staging"' EXIT
  cp "$pom" "$staging/pom.xml"
  MAVEN_OPTS="-XX:TieredStopAtLevel=1 -XX:+UseSerialGC ${MAVEN_OPTS:-}" mvn --batch-mode --strict-checksums --file "$staging/pom.xml" \
    org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies \
    -DincludeScope=runtime -DoutputDirectory="$staging/lib" >"$directory/maven.log" 2>&1 ||
    unavailable "Maven failed, see $directory/maven.log"
  # The rename is atomic. It fails if a concurrent run finished first.
  mv "$staging/lib" "$directory/" 2>/dev/null || [ -d "$directory/lib" ]
fi
echo "$directory/lib"
