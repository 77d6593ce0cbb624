#!/bin/bash
# Builds the Java client and its integrations, each with a Javadoc jar and a sources jar.
#
#   library-jars.sh DIRECTORY     DIRECTORY is the absolute path of the build directory
set -euo pipefail
directory=${1:?usage: library-jars.sh DIRECTORY}

# The starter's subpackages are not an API.
javadoc=(org.apache.maven.plugins:maven-javadoc-plugin:3.12.0:jar "-Ddoclint=all,-missing"
  "-DexcludePackageNames=lockkeeper.spring.*" -DdetectOfflineLinks=false -DlegacyMode -Dnotimestamp
  "-Dbottom=Licensed under MIT or Apache-2.0.")
# The starter's src/boot3 needs its own class path, so it is added after Javadoc has run.
sources=(org.codehaus.mojo:build-helper-maven-plugin:3.8.0:add-source -Dsources=src/boot3/java
  org.apache.maven.plugins:maven-source-plugin:3.4.0:jar-no-fork)

mvn --batch-mode --quiet --file "$(dirname "$0")/../clients/java/reactor.xml" -Dmaven.test.skip \
  "-Dtarget.directory=$directory" package "${javadoc[@]}" "${sources[@]}"
