#!/usr/bin/env bash
# usage: run.sh DIR redisson|spring-session
# Runs the test jobs that install.sh has compiled into DIR. Tally.java lists the environment variables.
[ "$2" = redisson ] && main=RedissonJobs || main=SpringSessionJobs
exec java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -cp "$1/classes:$1/lib/*" "$main" # the flags leave more CPU time to the nodes
