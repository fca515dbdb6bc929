#!/usr/bin/env bash
# usage: install.sh DIR redisson|spring-session [VERSION]
# Downloads the library and compiles its test jobs into DIR, then prints its version. VERSION must be exact, such as 3.52.0.
set -euo pipefail
here=$(dirname "$0") dir=$1
case $2 in
redisson) version=${3:-4.9.0} main=RedissonJobs libraries="org.redisson:redisson:$version" ;;
spring-session)
	version=${3:-4.2.0} main=SpringSessionJobs
	libraries="org.springframework.session:spring-session-data-redis:$version io.lettuce:lettuce-core:7.9.0.RELEASE"
	;;
*) echo "error: unknown program $2" && exit 2 ;;
esac
command -v mvn javac >/dev/null || { echo "error: Maven or the JDK is missing: install JDK 25 and Maven 3.10" && exit 1; }

if [ ! -d "$dir/lib" ]; then
	mkdir -p "$dir"
	{
		echo '<project><modelVersion>4.0.0</modelVersion><groupId>queues</groupId><artifactId>jobs</artifactId><version>1</version>'
		echo '<dependencies>'
		for library in $libraries org.slf4j:slf4j-simple:2.0.20; do
			IFS=: read -r group artifact number <<<"$library"
			echo "<dependency><groupId>$group</groupId><artifactId>$artifact</artifactId><version>$number</version></dependency>"
		done
		echo '</dependencies></project>'
	} >"$dir/pom.xml"
	mvn --quiet --batch-mode --file "$dir/pom.xml" dependency:copy-dependencies -DoutputDirectory=download
	mv "$dir/download" "$dir/lib" # only now, so that an interrupted download is repeated
fi
javac -J-XX:TieredStopAtLevel=1 -proc:none -cp "$dir/lib/*" -d "$dir/classes" "$here/Tally.java" "$here/$main.java"
printf '\n%s\n' "$version" # Maven's output may end without a newline
