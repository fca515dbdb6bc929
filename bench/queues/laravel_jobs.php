<?php
// Test jobs for Laravel's Redis queue driver. This file runs the check, and starts itself as the producers and as `artisan queue:work`.
// As in any Laravel application, the variable REDIS_CLIENT selects the client library: phpredis (the default) or predis.

require 'Illuminate/autoload.php';

use Illuminate\Contracts\Debug\ExceptionHandler;
use Illuminate\Contracts\Queue\ShouldQueue;
use Illuminate\Foundation\Application;

if (str_contains($argv[1] ?? '', '://')) {
    putenv("REDIS_URL=$argv[1]");
}
getenv('REDIS_URL') || fail('say where Redis is: redis://HOST:PORT');
getenv('NOTES') || putenv('NOTES=' . tempnam(sys_get_temp_dir(), 'notes'));
define('NOTES', getenv('NOTES')); // file to which workers append the number of each finished job
define('JOBS', (int) env('JOBS', 10));
define('WORKERS', (int) env('WORKERS', 1));
define('PATIENCE', (int) env('PATIENCE', 100)); // seconds without progress after which the remaining jobs count as lost
define('PAYLOAD', (int) env('PAYLOAD', 0)); // bytes of text in each job
define('DELAYED_JOBS', (int) env('DELAYED_JOBS', 1)); // the jobs from 1 to this number are delayed
define('DELAY', (int) env('DELAY', 1)); // seconds from the start of enqueuing until the first delayed job is due
define('SPREAD', (int) env('SPREAD', 0)); // seconds over which the delayed jobs become due

class Work implements ShouldQueue
{
    public function __construct(public int $number, public string $payload)
    {
    }

    public function handle(): void
    {
        if ($this->payload !== makePayload($this->number)) { // do not throw, because a successful retry would hide the damage
            error_log("error: the payload of job $this->number is damaged");
            return;
        }
        if ($this->number === 2 && !file_exists(NOTES . '.failed')) {
            touch(NOTES . '.failed');
            throw new RuntimeException('job 2 fails once');
        }
        file_put_contents(NOTES, "$this->number\n", FILE_APPEND);
    }
}

function fail(string $message): never
{
    error_log("error: $message");
    exit(1);
}

// Returns random text that depends only on the job's number, so that the worker can verify it.
function makePayload(int $job): string
{
    $random = new Random\Randomizer(new Random\Engine\Xoshiro256StarStar($job));
    return substr(base64_encode($random->getBytes(intdiv(PAYLOAD * 3, 4) + 1)), 0, PAYLOAD);
}

// Returns an application with only the services that a queue needs. retry_after has Laravel's default value.
//
// read_timeout must exceed the longest time that a node takes to reply. After a timeout, phpredis 5 keeps using the connection, and takes
// the late reply for that of its next command.
function createApplication(): Application
{
    $client = env('REDIS_CLIENT', 'phpredis');
    if ($client === 'predis') {
        require_once 'Predis/Autoloader.php';
        Predis\Autoloader::register();
    }
    $app = new Application(__DIR__);
    $app->instance('config', new Illuminate\Config\Repository([
        'database' => ['redis' => ['client' => $client, 'default' => ['url' => getenv('REDIS_URL'), 'read_timeout' => 120]]],
        'queue' => [
            'default' => 'redis',
            'connections' => ['redis' => ['driver' => 'redis', 'queue' => env('QUEUE', 'first'), 'retry_after' => 90, 'block_for' => 5]],
            'failed' => ['driver' => 'null'],
        ],
        'cache' => ['default' => 'array', 'stores' => ['array' => ['driver' => 'array']]],
        'logging' => ['default' => 'errorlog', 'channels' => ['errorlog' => ['driver' => 'errorlog']]],
    ]));
    $app->singleton(ExceptionHandler::class, Illuminate\Foundation\Exceptions\Handler::class);
    $app->register(Illuminate\Bus\BusServiceProvider::class);
    $app->register(Illuminate\Cache\CacheServiceProvider::class);
    $app->register(Illuminate\Redis\RedisServiceProvider::class);
    $app->register(Illuminate\Queue\QueueServiceProvider::class);
    Illuminate\Support\Facades\Facade::setFacadeApplication($app);
    $app->boot();
    return $app;
}

function runArtisan(): int
{
    $app = createApplication();
    $artisan = new Illuminate\Console\Application($app, $app['events'], $app->version());
    $artisan->add(new Illuminate\Queue\Console\WorkCommand($app['queue.worker'], $app['cache.store']));
    return $artisan->run(new Symfony\Component\Console\Input\ArgvInput(), new Symfony\Component\Console\Output\ConsoleOutput());
}

// Starts the workers that are not running. A Laravel worker exits after some connection errors, and expects a supervisor to restart it.
function superviseWorkers(array &$workers): void
{
    for ($i = 0; $i < WORKERS; $i++) {
        if (!isset($workers[$i]) || !proc_get_status($workers[$i])['running']) {
            $command = [PHP_BINARY, __FILE__, 'queue:work', '--quiet', '--tries=5', '--backoff=1', '--sleep=0'];
            $workers[$i] = proc_open($command, [], $pipes);
        }
    }
}

// Returns how often each job was done.
function countRuns(): array
{
    return array_count_values(file(NOTES, FILE_IGNORE_NEW_LINES));
}

// Returns once all jobs are done, or none has finished for the given number of seconds.
function awaitJobs(array $jobs, float $patience, array &$workers): void
{
    [$runs, $since] = [0, microtime(true)];
    while (array_diff_key($jobs, $times = countRuns()) && microtime(true) - $since < $patience) {
        if (array_sum($times) > $runs) {
            [$runs, $since] = [array_sum($times), microtime(true)];
        }
        superviseWorkers($workers);
        usleep(200000 + JOBS * 20); // poll less often in large runs, because counting takes CPU time from the workers
    }
}

// Enqueues every WORKERS-th job. For each stored job, it writes a line to the file $log: the job's number, and 1 if the job is a delayed
// job that was enqueued after the time $due.
function enqueueJobs(int $first, int $due, string $log): int
{
    $queue = createApplication()['queue']->connection();
    for ($job = $first; $job < JOBS; $job += WORKERS) {
        try {
            $work = new Work($job, makePayload($job));
            $delayed = $job <= DELAYED_JOBS;
            $delayed ? $queue->later($due + intdiv(SPREAD * ($job - 1), DELAYED_JOBS) - time(), $work) : $queue->push($work);
            file_put_contents($log, $job . ' ' . (int) ($delayed && time() >= $due) . "\n", FILE_APPEND);
        } catch (Exception $error) { // skip a job that could not be enqueued, as a web server would
            error_log("job $job was refused: {$error->getMessage()}");
            $queue = createApplication()['queue']->connection(); // the next web request would have a new connection
        }
    }
    return 0;
}

// Enqueues all jobs but the first from WORKERS processes, and returns when they are due. The result has a key for each stored job. Its
// value is 1 for a delayed job that was enqueued too late, and otherwise 0.
function runProducers(array &$workers): array
{
    $due = time() + 1 + DELAY; // Laravel counts whole seconds, so round up
    $log = tempnam(sys_get_temp_dir(), 'stored');
    $producers = [];
    for ($first = 1; $first <= WORKERS; $first++) {
        $producers[] = proc_open([PHP_BINARY, __FILE__, 'enqueue', $first, $due, $log], [], $pipes);
    }
    while (time() < $due || array_filter($producers, fn ($producer) => proc_get_status($producer)['running'])) {
        superviseWorkers($workers);
        sleep(1);
    }
    $stored = array_column(array_map(fn ($line) => sscanf($line, '%d %d'), file($log)), 1, 0);
    unlink($log);
    return $stored;
}

function runCheck(): int
{
    $queue = createApplication()['queue']->connection();
    $queue->push(new Work(0, makePayload(0)));
    $stored = [0 => 0];
    $workers = [];
    register_shutdown_function(function () use (&$workers) {
        array_map('proc_terminate', $workers);
    });
    awaitJobs($stored, PATIENCE, $workers); // so that the workers are blocked on an empty queue when the other jobs arrive
    countRuns() || fail('the worker has not done the first job');

    $stored += runProducers($workers);
    $late = array_sum($stored);
    awaitJobs($stored, PATIENCE, $workers);
    awaitReservedJobs($queue, $workers);
    sleep(2); // wait for duplicate runs of jobs
    $times = countRuns();
    $once = count(array_keys($times, 1));
    $lost = count(array_diff_key($stored, $times));
    printf("%d jobs: %d once, %d more than once, %d never\n", count($stored + $times), $once, count($times) - $once, $lost);
    if ($late && DELAYED_JOBS > 1) {
        fail("$late delayed jobs were enqueued after they were due: raise --delay");
    }
    return 0;
}

// Returns once the queue holds no reserved jobs, or after PATIENCE seconds. If a worker could not delete a finished job, Laravel runs the
// job again after retry_after seconds, and the count must include that run.
function awaitReservedJobs(Illuminate\Queue\RedisQueue $queue, array &$workers): void
{
    $reserved = $queue->getQueue(null) . ':reserved';
    for ($deadline = time() + PATIENCE; time() < $deadline; sleep(1)) {
        if (rescue(fn () => createApplication()['redis']->zcard($reserved)) === 0) {
            return;
        }
        superviseWorkers($workers);
    }
}

exit(match ($argv[1] ?? '') {
    'queue:work' => runArtisan(),
    'enqueue' => enqueueJobs((int) $argv[2], (int) $argv[3], $argv[4]),
    default => runCheck(),
});
