from kvorum._wire.pb import load_proto_symbols

globals().update(load_proto_symbols("healthpb"))
