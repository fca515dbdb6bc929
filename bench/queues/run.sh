#!/usr/bin/env bash
# Runs job queue libraries against a Redis address and prints how many of their jobs were done.
# shellcheck disable=SC2317 # install calls each program's function by name
set -uo pipefail
programs="celery@5.5 celery rq sidekiq bullmq laravel asynq arq huey dramatiq"
java_programs="redisson spring-session"

help() {
	cat <<END
usage: run.sh [options] URL [program[@version]...]

Makes each program enqueue jobs at URL (redis://HOST:PORT/DB) and run them with its own worker, one program after the
other. Default programs: $programs.
Programs that run only if they are named, and need Java and Maven: $java_programs.

  --jobs N                 jobs of each program (10)
  --workers N              worker processes of Laravel or a Python program, and producers that enqueue its jobs (1)
  --payload BYTES          random text that each job carries; a job whose text arrives damaged counts as lost (0)
  --delayed N              how many of the jobs are delayed (1)
  --delay SECONDS          when the first delayed job is due; the run fails if it takes longer to enqueue them all (1 for one
                           job; otherwise 10, and one more for every 100 delayed jobs and every MB of their payloads)
  --spread SECONDS         time over which the delayed jobs become due, one after the other (0: all at the same time)
  --limit SECONDS          time for each program (150, the delay, the spread, and one more for every 20 jobs and every MB)
  --patience SECONDS       time without progress after which jobs count as lost (100: it takes
                           BullMQ, Laravel, asynq and dramatiq up to 90 to give the jobs of a dead worker to another)
  --acks-late              Celery acknowledges a job when it is done, not before
  --visibility-timeout S   seconds after which Celery gives an unacknowledged job to another worker (3600)

Programs are installed in \$CACHE (~/.cache/starling-queues), and their output goes to logs/NAME.log there.
END
	exit "$1"
}

fail() {
	echo "run.sh: $*" >&2
	exit 2
}

export JOBS=10 WORKERS=1 PATIENCE=100 PAYLOAD=${PAYLOAD:-0} DELAYED_JOBS=${DELAYED_JOBS:-1} DELAY='' SPREAD=0 QUEUE
url='' names='' limit=''
while [ $# -gt 0 ]; do
	case $1 in
	-h | --help) help 0 ;;
	--acks-late) export ACKS_LATE=1 ;;
	--payload | --delayed)
		[[ ${2:-} =~ ^(0|[1-9][0-9]*)$ ]] || fail "$1 needs a whole number"
		if [ "$1" = --payload ]; then PAYLOAD=$2; else DELAYED_JOBS=$2; fi
		shift
		;;
	--jobs | --workers | --delay | --spread | --limit | --patience | --visibility-timeout)
		[[ ${2:-} =~ ^[1-9][0-9]*$ ]] || fail "$1 needs a whole number"
		case $1 in
		--jobs) JOBS=$2 ;;
		--workers) WORKERS=$2 ;;
		--delay) DELAY=$2 ;;
		--spread) SPREAD=$2 ;;
		--limit) limit=$2 ;;
		--patience) PATIENCE=$2 ;;
		*) export VISIBILITY_TIMEOUT=$2 ;;
		esac
		shift
		;;
	-*) fail "no option $1: see --help" ;;
	*) if [ -z "$url" ]; then url=$1; else names+=" $1"; fi ;;
	esac
	shift
done
[ -n "$url" ] || help 2 >&2
[[ $url == *://* ]] || fail "$url is no address such as redis://127.0.0.1:6379"
for name in $names; do
	[[ " $programs $java_programs " == *" ${name%@*} "* ]] || fail "no program ${name%@*}: there are $programs $java_programs"
done
((DELAYED_JOBS <= 1 || DELAYED_JOBS < JOBS)) || fail "--delayed must be less than --jobs, because the first job is never delayed"
: "${DELAY:=$((DELAYED_JOBS <= 1 ? 1 : 10 + DELAYED_JOBS / 100 + DELAYED_JOBS * PAYLOAD / 1000000))}"
: "${limit:=$((150 + DELAY + SPREAD + JOBS / 20 + JOBS * PAYLOAD / 1000000))}"
export REDIS_URL=$url PYTHONDONTWRITEBYTECODE=1
CACHE=${CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/starling-queues}
mkdir -p "$CACHE/logs"
cd "$(dirname "$0")" || exit

# python installs the given Python packages and sets the variable version.
python() {
	[ -x "$dir/bin/python" ] || python3 -m venv "$dir" || return
	"$dir/bin/python" -c "import $program" 2>/dev/null || "$dir/bin/pip" install --quiet --disable-pip-version-check "$@" || return
	version=$("$dir/bin/python" -c "import importlib.metadata as m; print(m.version('$program'))")
	command=("$dir/bin/python" "${program}_jobs.py")
}

# sidekiq uses an installed gem if there is one, for example from Debian's ruby-sidekiq.
sidekiq() {
	[ ! -x "$CACHE/ruby/bin/ruby" ] || PATH=$CACHE/ruby/bin:$PATH
	command -v ruby >/dev/null || { echo "error: Ruby is missing: apt-get install ruby-sidekiq" && return 1; }
	GEM_PATH=$dir:$(unset GEM_PATH && gem env gempath)
	export GEM_PATH
	local which=(sidekiq ${wanted:+"~> $wanted.0"})
	loaded() { ruby -e 'gem(*ARGV) && puts(Gem.loaded_specs["sidekiq"].version)' "${which[@]}"; }
	loaded 2>/dev/null || gem install --no-document --install-dir "$dir" sidekiq ${wanted:+--version "~> $wanted.0"} || return
	version=$(loaded)
	command=(ruby sidekiq_jobs.rb)
}

bullmq() {
	export NODE_PATH=$dir/node_modules
	[ -d "$NODE_PATH/bullmq" ] || npm install --silent --prefix "$dir" "bullmq@${wanted:-latest}" ioredis || return
	version=$(node -p 'JSON.parse(fs.readFileSync(process.env.NODE_PATH + "/bullmq/package.json")).version')
	command=(node bullmq_jobs.js)
}

# laravel uses the framework on PHP's include path, where Debian's php-laravel-framework installs it.
laravel() {
	version=$(php -r 'require "Illuminate/autoload.php"; echo Illuminate\Foundation\Application::VERSION;') ||
		{ version='' && echo "error: Laravel is missing: apt-get install php-cli php-laravel-framework php-redis" && return 1; }
	[[ -z $wanted || $version. == "$wanted".* ]] || { echo "error: Laravel $version is installed, not $wanted" && return 1; }
	command=(php laravel_jobs.php)
}

asynq() {
	[ "$PAYLOAD $DELAYED_JOBS $DELAY $SPREAD" = "0 1 1 0" ] ||
		{ echo "error: asynq does not support --payload, --delayed, --delay or --spread" && return 1; }
	mkdir -p "$dir" && cp asynq_jobs.go.txt "$dir/main.go" || return
	(
		cd "$dir" || exit
		[ -e go.mod ] || { go mod init queues && go get "github.com/hibiken/asynq@${wanted:-latest}" && go mod tidy; } || exit
		go build -o asynq .
	) || return
	version=$(cd "$dir" && go list -m -f '{{.Version}}' github.com/hibiken/asynq)
	command=("$dir/asynq")
}

# install_java installs a Java program. The last line that its installer prints is the version.
install_java() {
	[ "$SPREAD" = 0 ] || { echo "error: $program does not support --spread" && return 1; }
	local output status
	output=$(java/install.sh "$dir" "$program" "$wanted")
	status=$?
	echo "$output"
	[ "$status" = 0 ] || return "$status"
	version=${output##*$'\n'}
	command=(java/run.sh "$dir" "$program")
}

install() {
	case $program in
	redisson | spring-session) install_java ;;
	sidekiq | bullmq | laravel | asynq) "$program" ;;
	celery | dramatiq) python "${program}[redis]${wanted:+==$wanted.*}" ;;
	*) python "$program${wanted:+==$wanted.*}" redis ;;
	esac
}

# work runs the command in its own process group, and afterwards kills the group with all its workers.
work() {
	set -m
	timeout --foreground --kill-after=5 "$limit" "${command[@]}" &
	group=$!
	set +m
	wait "$group"
	local status=$?
	kill -KILL -- "-$group" 2>/dev/null
	[ "$status" != 124 ] || echo "error: not done within the time limit"
	return "$status"
}
group=''
trap '[ -z "$group" ] || kill -KILL -- "-$group" 2>/dev/null; exit 130' INT TERM

# first_error prints the server's first error reply, or else the first error, or else the last line.
first_error() {
	awk '
		/fails once|FailsOnce|^ *(File|at|from) / || !/[^ ]/ { next }
		{ last = $0 }
		!refused && match($0, /ERR .*|ResponseError[:(].*/) { refused = substr($0, RSTART) }
		!error && /([Ee]rror|Exception)[^ ]*: |error:|Error\)$/ { error = $0 }
		END { print substr(refused ? refused : error ? error : last, 1, 200) }' "$1"
}

row='%-12s %-8s %7s %7s %6s %6s %8s  %s\n'
# shellcheck disable=SC2059 # the format is the line above
printf "$row" PROGRAM VERSION JOBS DONE TWICE LOST SECONDS ERROR
failed=0
for name in ${names:-$programs}; do
	program=${name%@*} wanted='' version=''
	[ "$program" = "$name" ] || wanted=${name#*@}
	dir=$CACHE/$name QUEUE=$program-$$-$SECONDS NOTES=$(mktemp) log=$(mktemp)
	export NOTES
	if { flock 9 && install >"$log" 2>&1 9>&-; } 9>"$CACHE/lock"; then
		begin=$(date +%s)
		work >>"$log" 2>&1
		status=$?
		[ -s "$NOTES" ] && seconds=$(($(date -r "$NOTES" +%s) - begin)) || seconds=- # until the last job was done
	else
		status=1 seconds=-
	fi
	read -r jobs once twice lost < <(awk '/^[0-9]+ jobs: .* never$/ { print $1, $3, $5, $9 }' "$log")
	if [ -z "$jobs" ]; then # the program did not finish, so count the jobs done so far
		read -r once twice < <(sort "$NOTES" | uniq -c | awk '{ $1 > 1 ? more++ : once++ } END { print once + 0, more + 0 }')
	fi
	error=''
	if [ "$status" != 0 ] || [ "${lost:-1}" != 0 ]; then
		failed=1
		error=$(first_error "$log")
	fi
	# shellcheck disable=SC2059
	printf "$row" "$program" "${version:-${wanted:--}}" "${jobs:--}" "$((${once:-0} + ${twice:-0}))" "${twice:--}" "${lost:--}" "$seconds" "$error"
	rm -f "$NOTES" "$NOTES.failed"
	mv "$log" "$CACHE/logs/$name.log"
	jobs='' once='' twice='' lost=''
done
exit $failed
