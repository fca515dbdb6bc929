// The compatibility tests and benchmarks install these libraries only when they run, so the type checker treats them as untyped.
declare module "@nats-io/kv";
declare module "@nats-io/transport-node";
declare module "@redis/client";
declare module "@socket.io/redis-adapter";
declare module "@starling-kv/client";
declare module "bee-queue";
declare module "bottleneck";
declare module "bull";
declare module "bullmq";
declare module "ioredis";
declare module "socket.io";
declare module "socket.io-client";
