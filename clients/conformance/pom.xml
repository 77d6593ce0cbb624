<?xml version="1.0" encoding="UTF-8"?>
<!-- Runs Checkstyle on the Java agent and on the Java benchmark. See lint.sh. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>lockkeeper</groupId>
  <artifactId>lockkeeper-conformance</artifactId>
  <version>0.3.0</version>
  <packaging>pom</packaging>

  <build>
    <directory>${target.directory}</directory>
    <plugins>
      <plugin>
        <artifactId>maven-checkstyle-plugin</artifactId>
        <version>3.6.0</version>
        <configuration>
          <configLocation>${project.basedir}/../java/checkstyle.xml</configLocation>
          <sourceDirectories>
            <directory>${project.basedir}</directory>
            <directory>${project.basedir}/../../bench/clients</directory>
          </sourceDirectories>
        </configuration>
        <dependencies>
          <dependency>
            <groupId>com.puppycrawl.tools</groupId>
            <artifactId>checkstyle</artifactId>
            <version>10.21.1</version>
          </dependency>
        </dependencies>
      </plugin>
    </plugins>
  </build>
</project>
