# Test jobs for Sidekiq. This file is both the producer and, through `sidekiq -r`, the worker.
require "sidekiq"
require "tempfile"

ENV["REDIS_URL"] = ARGV[0] if ARGV.size == 1
abort "say where Redis is: redis://HOST:PORT" unless ENV["REDIS_URL"]
ENV["NOTES"] ||= Tempfile.create.path # file to which workers append the number of each finished job
NOTES = ENV["NOTES"]
QUEUE = ENV["QUEUE"] || "first"
JOBS = (ENV["JOBS"] || 10).to_i
PATIENCE = (ENV["PATIENCE"] || 100).to_f # seconds without progress after which the remaining jobs count as lost
PAYLOAD = (ENV["PAYLOAD"] || 0).to_i # bytes of text in each job
DELAYED_JOBS = (ENV["DELAYED_JOBS"] || 1).to_i # the jobs from 1 to this number are delayed
DELAY = (ENV["DELAY"] || 1).to_i # seconds from the start of enqueuing until the first delayed job is due
SPREAD = (ENV["SPREAD"] || 0).to_f # seconds over which the delayed jobs become due

# Returns random text that depends only on the job's number, so that the worker can verify it.
def make_payload(job) = [Random.new(job).bytes(PAYLOAD * 3 / 4 + 1)].pack("m0")[0, PAYLOAD]

Sidekiq.configure_server { |config| config.average_scheduled_poll_interval = 2 }

class Work
  include Sidekiq::Job
  sidekiq_options queue: QUEUE
  sidekiq_retry_in { 1 }

  def perform(job, payload)
    # Do not raise an error, because a successful retry would hide the damage.
    return warn "error: the payload of job #{job} is damaged" if payload != make_payload(job)
    if job == 2 && !File.exist?("#{NOTES}.failed")
      File.write("#{NOTES}.failed", "")
      raise "job 2 fails once"
    end
    File.write(NOTES, "#{job}\n", mode: "a")
  end
end

def done = File.readlines(NOTES).map(&:to_i).tally

# Returns once all jobs are done, or none has finished for the given number of seconds.
def wait(jobs, patience = PATIENCE)
  size, since = 0, Time.now
  while Time.now - since < patience && (jobs - done.keys).any?
    size, since = File.size(NOTES), Time.now if File.size(NOTES) > size
    sleep 0.2 + JOBS / 50_000.0 # poll less often in large runs, because counting takes CPU time from the worker
  end
end

return unless $0 == __FILE__

Work.perform_async(0, make_payload(0))
worker = spawn(Gem.bin_path("sidekiq", "sidekiq"), "-r", File.expand_path(__FILE__), "-q", QUEUE, "-c", "20")
begin
  wait([0], [PATIENCE, 30].min) # so that the worker is blocked on an empty queue when the other jobs arrive
  abort "error: the worker has not done the first job" if done.empty?
  stored = [0]
  late = [] # delayed jobs that were enqueued after they were due
  due = Time.now + DELAY
  producers = (1...JOBS).group_by { |job| job % 5 }.values.map do |jobs| # one thread per connection of Sidekiq's client
    Thread.new do
      jobs.each do |job|
        payload = make_payload(job)
        job <= DELAYED_JOBS ? Work.perform_at(due + SPREAD * (job - 1) / DELAYED_JOBS, job, payload) : Work.perform_async(job, payload)
        stored << job
        late << job if job <= DELAYED_JOBS && Time.now > due
      rescue => error
        warn "job #{job} was refused: #{error.message}"
      end
    end
  end
  producers.each(&:join)
  sleep [due - Time.now, 0].max
  wait(stored)
  sleep 2 # wait for duplicate runs of jobs
  times = done
  once = times.values.count(1)
  puts "#{(stored | times.keys).size} jobs: #{once} once, #{times.size - once} more than once, #{(stored - times.keys).size} never"
  abort "error: #{late.size} delayed jobs were enqueued after they were due: raise --delay" if late.any? && DELAYED_JOBS > 1
ensure
  Process.kill(:TERM, worker)
  Process.wait(worker)
end
