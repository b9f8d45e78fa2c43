# Prices are made up: `price` is for an hour of the whole site, `egress_price` for a GB that leaves it.
iowa: {gpus: H100:8, region: us_east2, price: 24, egress_price: 0.08}  # Ohio is the nearest measured
frankfurt: {gpus: H100:8, region: eu_central, price: 28, egress_price: 0.08}
tokyo: {gpus: A100:4, region: ap_northeast, price: 8, egress_price: 0.12}
