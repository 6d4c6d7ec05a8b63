<?xml version="1.0" encoding="UTF-8"?>
<!-- Fetches the driver: mvn dependency:copy-dependencies -Ddriver=VERSION -DoutputDirectory=DIR. The Java files are run as they are. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>flightcache</groupId>
  <artifactId>jdbc-test</artifactId>
  <version>0</version>
  <packaging>pom</packaging>
  <properties>
    <group>org.apache.arrow</group>
    <artifact>flight-sql-jdbc-driver</artifact>
    <driver>18.3.0</driver>
  </properties>
  <dependencies>
    <dependency>
      <groupId>${group}</groupId>
      <artifactId>${artifact}</artifactId>
      <version>${driver}</version>
    </dependency>
  </dependencies>
  <build>
    <plugins>
      <plugin>
        <groupId>org.apache.maven.plugins</groupId>
        <artifactId>maven-dependency-plugin</artifactId>
        <version>3.11.0</version>
      </plugin>
    </plugins>
  </build>
</project>
