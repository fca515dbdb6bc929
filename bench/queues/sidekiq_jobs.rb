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

Sidekiq.configure_server { |config| config.average_scheduled_poll_interval = 2 }

class Work
  include Sidekiq::Job
  sidekiq_options queue: QUEUE
  sidekiq_retry_in { 1 }

  def perform(job)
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

Work.perform_async(0)
worker = spawn(Gem.bin_path("sidekiq", "sidekiq"), "-r", File.expand_path(__FILE__), "-q", QUEUE, "-c", "20")
begin
  wait([0], [PATIENCE, 30].min) # so that the worker is blocked on an empty queue when the other jobs arrive
  abort "error: the worker has not done the first job" if done.empty?
  stored = [0]
  producers = (1...JOBS).group_by { |job| job % 5 }.values.map do |jobs| # one thread per connection of Sidekiq's client
    Thread.new do
      jobs.each do |job|
        job == 1 ? Work.perform_in(1, job) : Work.perform_async(job)
        stored << job
      rescue => error
        warn "job #{job} was refused: #{error.message}"
      end
    end
  end
  producers.each(&:join)
  wait(stored)
  sleep 2 # wait for duplicate runs of jobs
  times = done
  once = times.values.count(1)
  puts "#{(stored | times.keys).size} jobs: #{once} once, #{times.size - once} more than once, #{(stored - times.keys).size} never"
ensure
  Process.kill(:TERM, worker)
  Process.wait(worker)
end
