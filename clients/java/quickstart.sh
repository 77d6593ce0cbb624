#!/bin/bash
# Follows docs/guides/java.md outside the checkout: installs the jar, runs every Java snippet
# against a real server, and compares what they print with the output that the guide shows.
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
rm -r "$work/build" "$work/repository/lockkeeper/lockkeeper-client"
cd "$work/download"
eval "$(block sh 2)"

cd "$work/app"
# The installation has already downloaded this version.
junit=$(grep -A 1 '>junit-jupiter-api<' "$root/clients/java/junit/pom.xml")
cat > pom.xml << EOF
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>app</groupId>
  <artifactId>app</artifactId>
  <version>1</version>
  <properties>
    <maven.compiler.release>25</maven.compiler.release>
    <project.build.sourceEncoding>UTF-8</project.build.sourceEncoding>
  </properties>
  <dependencies>
    $(block xml 1)
    $(block xml 1 | sed s/lockkeeper-client/lockkeeper-junit/)
    <dependency><groupId>org.junit.jupiter</groupId>$junit</dependency>
  </dependencies>
</project>
EOF
# The first and last snippets are classes. The second creates the client that the others use. They
# all run in one JVM, which is slow to start on a loaded machine.
snippets=$(grep -c '^```java$' "$guide")
block java 1 > src/main/java/QuickStart.java
block java "$snippets" > src/main/java/PlanTest.java
cat > src/main/java/Snippets.java << EOF
import java.time.*;
import java.util.*;
import java.util.function.*;
import lockkeeper.*;

class Snippets {
    public static void main(String[] args) throws Exception {
        QuickStart.main(args);
        QuickStart.main(args);
        $(block java 2)
        $(for n in $(seq 3 $((snippets - 1))); do printf '{\n%s\n}\n' "$(block java "$n")"; done)
        var test = new PlanTest();
        test.checkFailsAfterALoss();
        test.server.afterEach(null);
    }
}
EOF
mvn org.apache.maven.plugins:maven-compiler-plugin:3.16.0:compile \
  org.apache.maven.plugins:maven-dependency-plugin:3.11.0:build-classpath -Dmdep.outputFile=classpath
passed "the guide's $snippets Java snippets compile against the installed jar"

: > server.log
"$server" dev --listen 127.0.0.1:0 >> server.log 2>&1 &
until url=$(grep -m 1 -o 'lockkeeper://.*' server.log); do
  kill -0 $! || fail "the server did not start: $(cat server.log)"
  sleep 0.1
done

export LOCKKEEPER_URL=$url
lockkeeper() { "$server" "$@"; }
mkfifo output
java "${QUICK_JVM[@]}" -Dlockkeeper.bin="$server" -cp "target/classes:$(cat classpath)" Snippets \
  > output &
while IFS= read -r line; do
  echo "$line"
  # This example runs until the guide's command releases its lock.
  [[ $line != planning* ]] || TOKEN=${line##* } quietly eval "$(block sh 3)" < /dev/null
done < output > printed
wait $! || fail "a snippet failed after this output: $(cat printed)"

for n in $(seq "$(grep -c '^```text$' "$guide")"); do block text "$n"; done > shown
normalize() {
  sed -E 's/[0-9]{16}/TOKEN/g; s/[0-9]{4}-[0-9]{2}-[0-9]{2}(T[0-9]{2}:[0-9][05])?/TIME/g' "$1"
}
diff -u <(normalize shown) <(normalize printed) || fail "the output (+) differs from the guide (-)"
passed "the snippets print the output that the guide shows"
