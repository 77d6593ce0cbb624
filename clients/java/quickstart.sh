#!/bin/bash
# Follows docs/guides/java.md outside the checkout: installs the jar, compiles every Java snippet
# and runs the quick start against a real server.
#
#   clients/java/quickstart.sh SERVER_BIN
set -euo pipefail
if [ $# != 1 ] || [ ! -x "$1" ]; then echo "usage: $0 SERVER_BIN" >&2; exit 64; fi
root=$(cd "$(dirname "$0")/../.." && pwd)
# shellcheck source=scripts/checks.sh
. "$root/scripts/checks.sh"
# shellcheck source=scripts/builds.sh
. "$root/scripts/builds.sh"
supervise 2 900 "$@"
server=$(realpath "$1")
guide=$root/docs/guides/java.md
unset "${!LOCKKEEPER_@}"

work=$(mktemp -d)
trap 'jobs -p | xargs -r kill; wait; rm -rf "$work"' EXIT

fail() { echo "FAILED: $*"; exit 1; }
# Starts a new line, because Maven's output can end with an escape sequence.
passed() { printf '\nPASSED 1 FAILED 0: %s\n' "$1"; }

# block LANGUAGE N: prints the guide's Nth code block in that language.
block() {
  awk -v fence="\`\`\`$1" -v wanted="$2" '
    /^```$/ { inside = 0 }
    inside
    $0 == fence { inside = ++count == wanted }' "$guide"
}

# Uses a temporary local repository, so that the client is not left in ~/.m2. Symbolic links share
# the downloads of all other groups.
mkdir "$work/repository"
mvn() { command mvn -B -q -Dmaven.repo.local="$work/repository" "$@"; }
for group in "$HOME"/.m2/repository/*/; do
  [[ ! -d $group || $group = */lockkeeper/ ]] || ln -s "${group%/}" "$work/repository/"
done

cd "$root"
eval "$(block sh 1)" '-Dtarget.directory="$work/build"'
mkdir -p "$work/download" "$work/app/src/main/java"
cp "$work"/build/lockkeeper-client-*.jar "$work/download"
ls "$work"/repository/lockkeeper/lockkeeper-{junit,spring-boot-starter}/*/*.jar > /dev/null
rm -r "$work/build" "$work/repository/lockkeeper"
cd "$work/download"
eval "$(block sh 2)"

cd "$work/app"
cat > pom.xml << EOF
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>app</groupId>
  <artifactId>app</artifactId>
  <version>1</version>
  <properties>
    <maven.compiler.release>17</maven.compiler.release>
    <project.build.sourceEncoding>UTF-8</project.build.sourceEncoding>
  </properties>
  <dependencies>$(block xml 1)</dependencies>
</project>
EOF
block java 1 > src/main/java/QuickStart.java
snippets=$(grep -c '^```java$' "$guide")
{
  cat << 'EOF'
import java.time.*;
import java.util.*;
import java.util.concurrent.BlockingQueue;
import lockkeeper.*;

abstract class Snippets {
    record Order(String id) { }
    record Receipt(String id) { }
    Lockkeeper client;
    Order order;
    List<Order> orders;
    BlockingQueue<Order> queue;
    java.util.concurrent.Executor executor;
    abstract void render();
    abstract void stopWorkAndWait();
    abstract void save(Order order, long token);
    abstract void alertOperator(Exception error);
    abstract Receipt charge(Order order, long token);
    abstract void fence(Order order, long token);
    abstract Optional<Receipt> findPayment(Order order, List<Long> tokens);
    abstract int assignTrucks(Instant scheduledAt, long token);
EOF
  for n in $(seq 2 "$snippets"); do
    echo "void snippet$n() throws InterruptedException { $(block java "$n")"$'\n}'
  done
  echo '}'
} > src/main/java/Snippets.java
mvn org.apache.maven.plugins:maven-compiler-plugin:3.13.0:compile \
  org.apache.maven.plugins:maven-dependency-plugin:3.8.1:build-classpath -Dmdep.outputFile=classpath
passed "the guide's $snippets Java snippets compile against the installed jar"

: > server.log
"$server" dev --listen 127.0.0.1:0 >> server.log 2>&1 &
until url=$(grep -m 1 -o 'lockkeeper://.*' server.log); do
  kill -0 $! || fail "the server did not start: $(cat server.log)"
  sleep 0.1
done

quick_start() { LOCKKEEPER_URL=$url java -cp "target/classes:$(cat classpath)" QuickStart; }
deployed=$'^deploying with token [0-9]+\n'
receipt='Receipt\[order=order-57, cents=1999\]$'
charged=$'charging order-57\n'
first=$(quick_start)
[[ $first =~ $deployed$charged$receipt ]] || fail "the first run printed: $first"
second=$(quick_start)
[[ $second =~ $deployed$receipt ]] || fail "the second run printed: $second"
passed "the quick start charges once in two runs"
